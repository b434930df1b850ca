"""Tests how long the answer to a request id counts, and how a snapshot reads the answers (SAFETY 50)."""

from __future__ import annotations

import pytest

from tauraft.keys import Rank
from tauraft.limits import FULL_LEDGER_QUOTA_BYTES, REQUEST_ID_NS, SNAPSHOT_WRITE_BYTES
from tauraft.protocol import AnswerKind
from tauraft.server.state_machine import levels
from tauraft.server.state_machine.sessions.request_ledger import Record, Request, RequestLedger, in_batches

REQUEST = Request.of("id", b"command", 0, "peer", Rank.CLIENT, levels.NEWEST)


def test_an_answer_expires_at_its_deadline_even_before_it_is_removed() -> None:
    ledger = RequestLedger()
    ledger.add(REQUEST, 0, AnswerKind.VALUE, b"", None, FULL_LEDGER_QUOTA_BYTES, levels.NEWEST)
    assert ledger.get(REQUEST.key, REQUEST_ID_NS - 1) is not None
    assert ledger.get(REQUEST.key, REQUEST_ID_NS) is None


@pytest.mark.parametrize(("size_bytes", "counts"), [(0, [3, 2]), (SNAPSHOT_WRITE_BYTES // 2, [2, 2, 1])])
def test_a_batch_for_a_snapshot_is_limited_by_count_and_by_size(size_bytes: int, counts: list[int]) -> None:
    record = Record(*REQUEST, 1, AnswerKind.VALUE, bytes(size_bytes), None)
    assert [len(batch) for batch in in_batches([record] * 5, 3)] == counts
