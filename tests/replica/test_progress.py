"""Long work logs its progress at intervals, and short work logs nothing."""

from __future__ import annotations

import logging

import pytest

from tauraft.limits import SECOND_NS
from tauraft.replica import Progress
from tests.replica.cluster import ManualClock


def lines(caplog: pytest.LogCaptureFixture, namespace: str | None, seconds: int, unit: str = "rows") -> list[str]:
    clock = ManualClock()
    progress = Progress(clock.monotonic_ns, namespace, "loading", unit)
    with caplog.at_level(logging.INFO, "tauraft.progress"):
        for second in range(1, seconds + 1):
            clock.now_ns += SECOND_NS
            progress.advance(second * 100_000, seconds * 100_000)
    return caplog.messages


def test_long_work_is_logged_at_intervals_and_at_its_end(caplog: pytest.LogCaptureFixture) -> None:
    assert lines(caplog, "/raft/a", 10) == [
        "/raft/a: loading: 20% of 1,000,000 rows",
        "/raft/a: loading: 70% of 1,000,000 rows",
        "/raft/a: loading: 100% of 1,000,000 rows, in 10 s",
    ]


def test_bytes_are_shown_in_megabytes(caplog: pytest.LogCaptureFixture) -> None:
    assert lines(caplog, "/raft/a", 4, "bytes")[0] == "/raft/a: loading: 50% of 0.4 MB"


def test_short_work_is_not_logged(caplog: pytest.LogCaptureFixture) -> None:
    assert lines(caplog, "/raft/a", 2) == []


def test_work_without_a_namespace_is_not_logged(caplog: pytest.LogCaptureFixture) -> None:
    assert lines(caplog, None, 10) == []
