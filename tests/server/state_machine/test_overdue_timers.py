"""Tests the order of a plugin's overdue timers and its commands, and the times that they see. Covers: SAFETY 124."""

from __future__ import annotations

from datetime import timedelta

import pytest

from tauraft.fsm import FSM, Context, QueryContext, Table, answers, applies
from tauraft.protocol.system import Retire, Tick, Transaction
from tauraft.server.state_machine import AT_ONCE, Behind
from tauraft_plugins.kv.fsm import KeyValue
from tauraft_primitives.kv.messages import Put
from tests.primitives.harness import SECOND_NS, Harness

DAY_NS = 86_400 * SECOND_NS
MANY = 4 * AT_ONCE


def make_plugin(name):
    class Auctions(FSM, name=name):
        ends: Table[int, int]
        seen: Table[int, int]

        @applies
        def open(self, context: Context, count: int, every_ns: int = 0, has_fixed_rate: bool = False) -> None:
            for number in range(count):
                self._set(context, number, context.wall_ns + SECOND_NS, every_ns, has_fixed_rate)

        @applies
        def close(self, context: Context, number: int, every_ns: int, has_fixed_rate: bool) -> None:
            self.seen[len(self.seen)] = context.wall_ns
            end_ns = self.ends.pop(number)
            if every_ns:
                from_ns = end_ns if has_fixed_rate else context.wall_ns
                self._set(context, number, from_ns + every_ns, every_ns, has_fixed_rate)

        @applies
        def open_for(self, context: Context, count: int, seconds: int) -> None:
            for number in range(count):
                self.ends[-1 - number] = 1 << 62
                context.schedule(f"for/{number}", timedelta(seconds=seconds), Auctions.close(-1 - number, 0, False))

        @applies
        def bid(self, context: Context) -> int:
            assert all(context.wall_ns < end_ns for end_ns in self.ends.values())
            return context.wall_ns

        @answers
        def look(self, context: QueryContext) -> int:
            assert all(context.wall_ns < end_ns for end_ns in self.ends.values())
            return context.wall_ns

        def _set(self, context, number, end_ns, every_ns, has_fixed_rate):
            self.ends[number] = end_ns
            context.schedule(str(number), end_ns, Auctions.close(number, every_ns, has_fixed_rate), clock="wall")

    return Auctions


Auctions, Other = make_plugin("acme.auctions"), make_plugin("acme.other")


class Agent(FSM, name="acme.agent", reads=[Auctions]):
    found: Table[None, int]

    @applies
    def bid(self, context: Context) -> int:
        try:
            return context.run(Auctions.bid())
        except Exception:
            return -1

    @applies
    def bid_at(self, context: Context, at_ns: int) -> None:
        context.schedule("bid", at_ns, Agent.note(), clock="wall")

    @applies
    def note(self, context: Context) -> None:
        self.found[None] = len(context.read(Auctions).ends)

    @applies
    def reserve(self, context: Context, is_checked: bool) -> None:
        self.found[None] = context.now_ns + 60 * SECOND_NS
        context.schedule("end", timedelta(seconds=60), Agent.end(is_checked))

    @applies
    def end(self, context: Context, is_checked: bool) -> None:
        if not is_checked or context.now_ns >= self.found[None]:
            del self.found[None]

    @applies
    def count(self, context: Context) -> int:
        return len(context.read(Auctions).ends)


@pytest.fixture
def house():
    return Harness(Auctions, Other, Agent, KeyValue)


def jump(house, by_ns=3 * DAY_NS):
    house.wall_ns += by_ns
    house.system(Tick())


def finish(house):
    """Apply entries, a millisecond apart, until no plugin has a backlog."""
    for _ in range(1_000):
        if not house.machine.system.passes:
            assert not house.machine.system.waiting_commands
            return
        house.now_ns += 1_000_000
        jump(house, 1_000_000)
    pytest.fail("the backlog does not end")


def test_a_command_waits_for_the_overdue_timers_of_its_own_plugin_only(house):
    alice = house.open()
    alice.run(Auctions.open(2 * MANY))
    alice.run(Other.open(1))
    jump(house)
    house.wall_ns += SECOND_NS
    bid, sent_ns = alice.run(Auctions.bid()), house.wall_ns
    assert alice.run(Other.bid()).value == sent_ns
    assert alice.run(Put("k", b"")).is_done
    assert not bid.is_done
    house.restore()
    finish(house)
    assert sent_ns <= bid.value <= house.wall_ns


@pytest.mark.parametrize("count", [1, AT_ONCE, AT_ONCE + 1, MANY])
def test_what_a_recurring_timer_sees_does_not_depend_on_the_number_of_timers(house, count):
    house.open().run(Auctions.open(count, DAY_NS))
    jump(house)
    began_ns = house.wall_ns
    finish(house)
    assert list(house.fsm(Auctions).seen.values()) == [began_ns] * count


@pytest.mark.parametrize("count", [1, MANY])
def test_a_series_with_a_fixed_rate_is_complete_before_the_next_command(house, count):
    alice = house.open()
    alice.run(Auctions.open(count, DAY_NS, True))
    house.wall_ns += 3 * DAY_NS
    bid = alice.run(Auctions.bid())
    finish(house)
    assert bid.value and len(house.fsm(Auctions).seen) == 3 * count


def test_a_timer_that_cannot_keep_its_rate_holds_no_command_back(house):
    alice = house.open()
    alice.run(Auctions.open(1, 1, True))
    jump(house, 2 * SECOND_NS)
    assert alice.run(Auctions.open(0)).is_done


def test_a_command_that_only_reaches_the_plugin_through_another_waits_too(house):
    alice = house.open()
    alice.run(Auctions.open(2 * MANY))
    jump(house)
    parts = Put("k", b""), Auctions.bid()
    replies = [
        alice.run(command)
        for command in (Agent.bid(), Agent.count(), Transaction(tuple(map(house.registry.encode, parts))))
    ]
    assert not any(reply.is_done for reply in replies) and not house.fsm(KeyValue).kv
    finish(house)
    assert replies[0].value > 0 and replies[1].value == 0 and len(replies[2].value) == 2


@pytest.mark.parametrize("entries", [0, 1])
@pytest.mark.parametrize("count", [1, MANY])
def test_a_timer_waits_for_the_earlier_timers_of_a_plugin_that_it_needs(house, count, entries):
    alice = house.open()
    alice.run(Auctions.open(count))
    alice.run(Agent.bid_at(house.wall_ns + 5 * SECOND_NS))
    for _ in range(entries):  # the entry's index decides which plugin is first
        house.system(Tick())
    jump(house)
    finish(house)
    assert house.fsm(Agent).found[None] == 0


@pytest.mark.parametrize("is_checked", [False, True])
def test_a_timer_whose_handler_reads_the_cluster_clock_waits_for_that_clock(house, is_checked):
    house.open().run(Agent.reserve(is_checked))
    house.stop(3_600)
    assert bool(house.fsm(Agent).found) == is_checked
    house.advance(61)
    assert not house.fsm(Agent).found


def test_a_timer_from_below_level_8_counts_later_stops():
    house = Harness(Auctions, Agent, level=7)
    house.open().run(Agent.reserve(False))
    house.raise_level(8)
    house.advance(1)
    house.stop(3_600)
    assert not house.fsm(Agent).found


def test_waiting_commands_keep_their_order_and_can_time_out(house):
    alice = house.open()
    alice.run(Auctions.open(2 * MANY))
    jump(house)
    given_up = alice.run(Auctions.open(7), wait_s=0.0005)
    first, second = alice.run(Auctions.open(1)), alice.run(Agent.count())
    finish(house)
    assert given_up.is_withdrawn and first.is_done and second.value == 1


def test_a_query_sees_no_time_past_a_deadline_and_waits_only_for_durations(house):
    alice = house.open()
    alice.run(Auctions.open(MANY))
    before_ns = house.wall_ns
    jump(house)
    assert house.machine.runner.answer(Auctions.look(), can_wait=True) == before_ns + SECOND_NS - 1
    finish(house)
    alice.run(Auctions.open_for(MANY, 1))
    house.now_ns += SECOND_NS
    jump(house, SECOND_NS)
    with pytest.raises(Behind):
        house.machine.runner.answer(Auctions.look(), can_wait=True)
    finish(house)
    assert house.machine.runner.answer(Auctions.look(), can_wait=True) == house.wall_ns


def test_a_backlog_continues_in_the_present_after_another_outage(house):
    house.open().run(Auctions.open(MANY, DAY_NS))
    jump(house)
    jump(house)
    ended_ns = house.wall_ns
    finish(house)
    assert list(house.fsm(Auctions).seen.values())[AT_ONCE:] == [ended_ns] * MANY


def test_a_clock_that_is_set_back_during_a_backlog_sets_its_cutoff_back_too(house):
    alice = house.open()
    alice.run(Auctions.open(2 * MANY))
    jump(house)
    house.set_wall_back(86_400)
    finish(house)
    assert house.fsm(Auctions).seen.last()[1] <= house.wall_ns


def test_retiring_a_plugin_ends_its_backlog_and_answers_its_callers(house):
    alice = house.open()
    alice.run(Auctions.open(0))
    alice.run(Other.open(2 * MANY))
    jump(house)
    bid = alice.run(Other.bid())
    house.system(Retire(Other.fsm_name))
    finish(house)
    assert bid.is_done
