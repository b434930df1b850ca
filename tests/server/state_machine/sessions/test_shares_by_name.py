"""Tests what depends on the name of a gateway's caller: its shares of the limits (SAFETY 73), and how it is shown."""

from __future__ import annotations

from hashlib import sha256
from typing import Any

import pytest

from tauraft.errors import Overloaded
from tauraft.keys import Rank
from tauraft.limits import MAX_KEPT_ANSWER_BYTES, MIB, REQUEST_ID_NS
from tauraft.protocol import AnswerKind
from tauraft.protocol.delegation import OpenFor
from tauraft.server.state_machine import levels
from tauraft.server.state_machine.runner import NO_QUOTA
from tauraft.server.state_machine.sessions import request_ledger, session_runner
from tauraft.server.state_machine.sessions.request_ledger import Request, RequestLedger
from tauraft.types import Owner
from tauraft_plugins.counters.fsm import Counters
from tauraft_plugins.locks.fsm import Locks
from tauraft_primitives.counters.messages import Add
from tauraft_primitives.locks.messages import Acquire, Info
from tests.primitives.harness import SECOND_NS, Harness, Reply, SessionOf
from tests.server.state_machine.sessions.delegated_callers import Caller


def open_as(gateway: SessionOf, name: str, secret: bytes, label: str | None = None) -> Reply[int]:
    return gateway.run(OpenFor(f"http:{name}", Rank.CLIENT, sha256(secret).digest(), 1_000 * SECOND_NS, label))


def caller_of(gateway: SessionOf, name: str, secret: bytes, label: str | None = None) -> Caller:
    return Caller(open_as(gateway, name, secret, label).value, secret, peer=f"http:{name}")


def is_accepted(reply: Reply[Any]) -> bool:
    try:
        _ = reply.value
    except Overloaded:
        return False
    return True


def accepted_ids(gateway: SessionOf, caller: Caller, tries: int) -> int:
    return sum(is_accepted(caller.run(gateway, Add("count", 1), f"id-{number}")) for number in range(tries))


def test_a_name_with_many_sessions_leaves_request_ids_for_another(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(request_ledger, "MAX_REQUEST_IDS", 32)
    replica = Harness(Counters)
    gateway = replica.open()
    busy = [Caller(peer="http:busy"), *(caller_of(gateway, "busy", bytes([number])) for number in range(6))]
    assert [accepted_ids(gateway, caller, 20) for caller in busy[:2]] == [16, 7]
    replica.restore()
    assert accepted_ids(gateway, busy[2], 1) == 1  # the busy callers have left room for a quiet one of their name
    assert not any(accepted_ids(gateway, caller, 2) for caller in busy[3:])
    assert accepted_ids(gateway, Caller(peer="http:quiet"), 8) == 4
    replica.advance(REQUEST_ID_NS / SECOND_NS + 1)
    assert accepted_ids(gateway, busy[2], 20) == 16


@pytest.mark.parametrize(("level", "is_other_accepted"), [(3, False), (4, True)])
def test_sessions_are_limited_by_name_from_level_4_on(
    monkeypatch: pytest.MonkeyPatch, level: int, is_other_accepted: bool
) -> None:
    monkeypatch.setattr(session_runner, "MAX_SESSIONS", 9)
    gateway = Harness(Counters, level=level).open()
    assert sum(is_accepted(open_as(gateway, "busy", bytes([number]))) for number in range(9)) == 4
    assert is_accepted(open_as(gateway, "quiet", b"quiet")) == is_other_accepted


def test_the_large_answers_of_one_name_leave_space_for_those_of_another() -> None:
    ledger, answer = RequestLedger(), bytes(MIB)

    def is_kept(name: str, number: int) -> bool:
        request = Request.of(str(number), b"", number, name, Rank.CLIENT, levels.NEWEST)
        ledger.add(request, 0, AnswerKind.VALUE, answer, None, NO_QUOTA, levels.NEWEST)
        return ledger.records[request.key].data is not None

    assert sum(is_kept("busy", number) for number in range(40)) == MAX_KEPT_ANSWER_BYTES // MIB * 3 // 4
    assert is_kept("quiet", 0)


def test_a_wait_that_began_at_level_3_is_recognized_by_its_retry_at_level_4() -> None:
    replica = Harness(Locks, level=3)
    rival, gateway = replica.open(), replica.open()
    rival.run(Acquire("lock"))
    caller = caller_of(gateway, "billing", b"secret")
    first = caller.run(gateway, Acquire("lock"), "id", wait_s=60)
    replica.raise_level(4)
    retry = caller.run(gateway, Acquire("lock"), "id", wait_s=60)
    rival.end()
    assert retry.value == first.value


@pytest.mark.parametrize(
    ("level", "label", "shown"),
    [(4, "worker-7", ("worker-7", "http:billing")), (4, "billing", ("billing", "")), (3, "worker-7", ("billing", ""))],
)
def test_a_caller_is_shown_under_the_label_of_its_session(level: int, label: str, shown: tuple[str, str]) -> None:
    replica = Harness(Locks, level=level)
    gateway = replica.open()
    caller = caller_of(gateway, "billing", b"secret", label)
    caller.run(gateway, Acquire("lock", who=Owner(host="http", label="billing")))
    assert replica.query(Info("lock")).holder == Owner(caller.session, shown[1], "http", 0, shown[0])
