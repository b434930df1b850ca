"""Tests how the timers whose handlers have failed are counted and logged. Covers: SAFETY 125."""

from __future__ import annotations

from datetime import timedelta
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from tauraft.fsm import FSM, Context, Table, applies
from tauraft.server.administration import report
from tauraft.server.state_machine.timers import kept_index
from tests.primitives.harness import Harness


class Carts(FSM, name="acme.carts"):
    carts: Table[int, None]

    @applies
    def abandon(self, context: Context, first: int, count: int) -> None:
        for number in range(first, first + count):
            context.schedule(str(number), timedelta(seconds=1), Carts.expire(number))

    @applies
    def expire(self, context: Context, number: int) -> None:
        del self.carts[number]

    @applies
    def fill(self, context: Context, number: int, cancels: bool) -> None:
        self.carts[number] = None
        if cancels:
            context.cancel(str(number))


@pytest.fixture
def shop():
    return Harness(Carts)


def fail(shop, first, count):
    shop.open().run(Carts.abandon(first, count))
    shop.advance(2)


def counts(shop):
    return {group.command: len(timers) for group, timers in shop.machine.kept_timers.index.groups().items()}


def test_the_count_follows_failures_cancellations_and_snapshots(shop):
    fail(shop, 0, 2)
    assert counts(shop) == {"acme.carts/expire": 2}
    shop.open().run(Carts.fill(0, True))
    fail(shop, 2, 3)
    assert counts(shop) == {"acme.carts/expire": 4}
    shop.restore()
    assert counts(shop) == {"acme.carts/expire": 4}
    for number in range(1, 5):
        shop.open().run(Carts.fill(number, True))
    assert counts(shop) == {}


def test_counting_reads_only_the_timers_that_have_changed(shop):
    fail(shop, 0, 20)
    counts(shop)
    fail(shop, 20, 1)
    with patch.object(kept_index, "names_of", wraps=kept_index.names_of) as names_of:
        assert counts(shop) == {"acme.carts/expire": 21}
    assert names_of.call_count == 1


def test_the_leader_logs_each_power_of_ten_once(shop, caplog):
    for first, count in (0, 9), (9, 1), (10, 80), (90, 20), (110, 1):
        fail(shop, first, count)
        shop.machine.kept_timers.index.tick(is_leader=True)
    assert [text.split()[1] for text in caplog.messages if "could not run, and are kept" in text] == ["10", "110"]


def test_the_status_checks_a_limited_number_of_timers_for_being_outdated(shop, monkeypatch):
    monkeypatch.setattr(report, "MAX_CHECKED_TIMERS", 3)
    fail(shop, 0, 10)
    for number in 0, 9:
        shop.open().run(Carts.fill(number, False))
    failed, outdated = report._of_kept_timers(SimpleNamespace(machine=shop.machine))
    assert "failed for 9 timer(s), such as '1'" in failed
    assert "failed for at least 1 timer(s) on a missing row" in outdated
