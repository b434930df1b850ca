"""Tests the warning about a timer whose number has the wrong unit, origin or clock."""

from datetime import timedelta

import pytest

from tauraft.fsm import FSM, Context, applies
from tests.primitives.harness import Harness


def schedule_three_times(when, clock=None):
    class Seats(FSM, name="acme.seats"):
        @applies
        def reserve(self, context: Context) -> None:
            context.schedule("k", when(context), Seats.expire(), clock=clock)

        @applies
        def expire(self, context: Context) -> None:
            pass

    Seats.__module__ = "seats"  # the other functions of this module are not part of the plugin
    replica = Harness(Seats)
    replica.advance(1_000)
    session = replica.open()
    assert [session.run(Seats.reserve()).value for _ in range(3)] == [None] * 3


@pytest.mark.parametrize(
    ("when", "clock"),
    [
        (lambda context: 900, None),
        (lambda context: 0.5, None),
        (lambda context: 900_000, None),
        (lambda context: 900 * 10**9, None),
        (lambda context: context.now_ns + 900, None),
        (lambda context: context.now_ns + 30 * 86_400, None),
        (lambda context: context.wall_time.timestamp() + 900, None),
        (lambda context: context.wall_ns // 10**6 + 900_000, None),
        (lambda context: context.wall_ns + 900 * 10**9, None),
        (lambda context: context.wall_ns + 900, "wall"),
        (lambda context: context.wall_ns // 10**9 + 900, "wall"),
        (lambda context: context.now_ns + 900 * 10**9, "wall"),
    ],
)
def test_an_implausible_timer_warns_once(when, clock, caplog):
    schedule_three_times(when, clock)
    assert caplog.text.count("acme.seats/reserve calls context.schedule for expire") == 1


@pytest.mark.parametrize(
    ("when", "clock"),
    [
        (lambda context: 0, None),
        (lambda context: 0, "wall"),
        (lambda context: context.now_ns, None),
        (lambda context: context.now_ns + 1, None),
        (lambda context: context.now_ns + 9 * 10**6, None),
        (lambda context: context.now_ns - 900 * 10**9, None),
        (lambda context: context.wall_ns - 900 * 10**9, "wall"),
        (lambda context: 2**63 - 1, None),
        (lambda context: timedelta(microseconds=5), None),
    ],
)
def test_immediate_overdue_and_endless_timers_do_not_warn(when, clock, caplog):
    schedule_three_times(when, clock)
    assert not caplog.records


def test_a_deadline_that_is_close_by_chance_does_not_warn(caplog):
    delays_ns = [10**9, 900, 17]
    schedule_three_times(lambda context: context.now_ns + delays_ns.pop(0))
    assert not caplog.records
