"""Tests which calls run while many timers of their plugin fire without an outage. Covers: SAFETY 133."""

from __future__ import annotations

from contextlib import suppress
from datetime import timedelta

import pytest

from tauraft import Unavailable, WaitTimeout
from tauraft.commands import Enqueue
from tauraft.fsm import FSM, Context, QueryContext, Table, answers, applies
from tauraft.protocol.system import Tick, Transaction
from tauraft.server.state_machine import AT_ONCE, Behind, StoredState
from tauraft.server.state_machine.handlers.context import wall_time_of
from tauraft.testing import SimulatedCluster
from tauraft_plugins.queues.fsm import Queues
from tests.primitives.harness import SECOND_NS, Harness
from tests.simulator.chaos.forced.gaps import slow_entries

COUNT = 8 * AT_ONCE
LAST = COUNT - 1
READS = {
    "now_ns": lambda context: context.now_ns,
    "data_ns": lambda context: context.data_ns,
    "wall_ns": lambda context: context.wall_ns,
    "wall_time": lambda context: context.wall_time,
    "has_passed": lambda context: context.has_passed(0),
    "is_overdue": lambda context: context.is_overdue("a/0"),
}


class Seats(FSM, name="acme.seats"):
    until: Table[int, int]
    leases: Table[None, int]

    @applies
    def reserve(self, context: Context, order: str, first: int, count: int, seconds: int) -> bool:
        if self.until.get(first, 0) > context.data_ns:
            return False
        for seat in range(first, first + count):
            self.until[seat] = context.data_ns + seconds * SECOND_NS
            context.schedule(f"{order}/{seat}", timedelta(seconds=seconds), Seats.free(seat))
        return True

    @applies
    def free(self, context: Context, seat: int) -> None:
        self.until.pop(seat, None)

    @applies
    def lease(self, context: Context, seconds: int) -> bool:
        if self.leases.get(None, 0) > context.data_ns:
            return False
        self.leases[None] = context.data_ns + seconds * SECOND_NS
        return True

    @applies
    def count(self, context: Context, read: str = "") -> int:
        with suppress(Exception):
            READS[read](context)
        return len(self.until)

    @answers
    def look(self, context: QueryContext, read: str = "") -> int:
        with suppress(Exception):
            READS[read](context)
        return len(self.until)

    @applies
    def notify(self, context: Context) -> None:
        context.run(Enqueue("mails", b""))

    @applies
    def remind(self, context: Context, name: str, count: int, wall_ns: int = 0) -> None:
        for number in range(count):
            context.schedule(f"{name}/{number}", wall_time_of(wall_ns) if wall_ns else timedelta(0), Seats.free(-1))


class Desk(FSM, name="acme.desk"):
    line: Table[int, None]
    served_ns: Table[int, int]

    @applies
    def plan(self, context: Context, count: int, seconds: float, repeats: bool = False) -> None:
        for number in range(count):
            context.schedule(f"{seconds}/{number}", timedelta(seconds=seconds), Desk.ring(number, repeats))

    @applies
    def ring(self, context: Context, number: int, repeats: bool) -> None:
        if repeats:
            context.schedule(str(number), timedelta(milliseconds=1), Desk.ring(number, repeats))
        if number == LAST:
            context.run(Desk.serve())

    @applies
    def join(self, context: Context, number: int) -> None:
        self.line[number] = None

    @applies
    def serve(self, context: Context) -> None:
        now_ns = context.data_ns
        for number in list(self.line):
            del self.line[number]
            self.served_ns[number] = now_ns


class Agent(FSM, name="acme.agent", reads=[Seats]):
    @applies
    def count(self, context: Context, steps: list[str]) -> int:
        found = 0
        for step in steps:
            if step == "run":
                found = context.run(Seats.count())
            elif step == "read":
                found = len(context.read(Seats).until)
            elif step == "query":
                found = context.run(Seats.look("data_ns"))
            else:
                READS[step](context)
        return found


def tick(hall, seconds=0.001):
    hall.now_ns += int(seconds * SECOND_NS)
    hall.wall_ns += int(seconds * SECOND_NS)
    hall.system(Tick())


def finish(hall):
    for _ in range(100):
        tick(hall)
    assert not hall.machine.system.passes


def begin_burst(**options):
    """Return a replica on which the first reservations have just ended, and a session."""
    hall = Harness(Seats, Agent, Queues, **options)
    alice = hall.open()
    alice.run(Seats.reserve("a", 0, COUNT, 1))
    tick(hall, 1)
    return hall, alice


def test_a_command_that_reads_no_clock_is_answered_even_after_a_restart():
    hall, alice = begin_burst()
    hall.restore()
    assert 0 < alice.run(Seats.count()).value < COUNT


def test_a_command_can_use_a_bundled_plugin_that_reads_a_clock():
    _, alice = begin_burst()
    assert alice.run(Seats.notify()).value is None


def test_below_level_9_every_call_waits():
    hall, alice = begin_burst(level=8)
    assert not alice.run(Seats.count()).is_done
    with pytest.raises(Behind):
        hall.machine.runner.answer(Seats.look(), can_wait=True)


@pytest.mark.parametrize("read", READS)
def test_a_command_that_reads_a_clock_waits_even_if_it_catches_the_exception(read):
    hall, alice = begin_burst()
    reply = alice.run(Seats.count(read))
    finish(hall)
    assert reply.value == 0


@pytest.mark.parametrize("read", READS)
def test_a_query_waits_only_if_it_reads_a_clock(read):
    hall, _ = begin_burst()
    with pytest.raises(Behind):
        hall.machine.runner.answer(Seats.look(read), can_wait=True)
    assert hall.machine.runner.answer(Seats.look(), can_wait=True) == COUNT - AT_ONCE


def test_a_query_just_before_a_burst_waits_only_for_its_first_entry():
    hall = Harness(Seats)
    hall.open().run(Seats.reserve("a", 0, COUNT, 1))
    hall.machine.runner.required_now_ns = lambda: hall.now_ns + SECOND_NS
    with pytest.raises(Behind) as raised:
        hall.machine.runner.answer(Seats.look(), can_wait=True)
    assert raised.value.enough_ns == hall.now_ns + SECOND_NS


@pytest.mark.parametrize(
    "steps", [["wall_ns", "run"], ["run", "wall_ns"], ["wall_ns", "read"], ["read", "wall_ns"], ["query"]]
)
def test_a_clock_read_anywhere_in_a_command_makes_it_wait(steps):
    hall, alice = begin_burst()
    reply = alice.run(Agent.count(steps))
    assert alice.run(Agent.count(["run", "read"])).value > 0
    finish(hall)
    assert reply.value == 0


def test_a_transaction_waits_if_one_of_its_parts_reads_a_clock():
    hall, alice = begin_burst()
    parts = Seats.count(), Agent.count(["data_ns"])
    assert not alice.run(Transaction(tuple(map(hall.registry.encode, parts)))).is_done


def test_a_lease_that_is_granted_in_a_burst_lasts_its_whole_time():
    hall, alice = begin_burst()
    tick(hall, 1.5)
    first = alice.run(Seats.lease(2))
    finish(hall)
    tick(hall, 1.8)
    assert first.value and not alice.run(Seats.lease(2)).value


def test_an_old_timer_does_not_free_the_seat_of_the_next_holder():
    hall, alice = begin_burst()
    second = alice.run(Seats.reserve("b", LAST, 1, 3_600))
    finish(hall)
    assert second.value and not alice.run(Seats.reserve("c", LAST, 1, 3_600)).value


@pytest.mark.parametrize("count", [COUNT, COUNT - 1], ids=["timer", "waiting command"])
def test_no_handler_sees_a_time_from_before_a_command_whose_rows_it_sees(count):
    hall = Harness(Desk)
    alice, sent_ns = hall.open(), {}
    alice.run(Desk.plan(3 * AT_ONCE, 1))
    alice.run(Desk.plan(count, 2))
    tick(hall, 1)
    hall.now_ns += SECOND_NS
    serving = alice.run(Desk.serve())
    while not serving.is_done:
        hall.now_ns += 1_000_000
        sent_ns[len(sent_ns)] = hall.now_ns
        assert alice.run(Desk.join(len(sent_ns) - 1)).is_done
    served_ns = hall.fsm(Desk).served_ns
    assert len(served_ns) > 3 and all(at_ns >= sent_ns[number] for number, at_ns in served_ns.items())


def test_other_commands_do_not_starve_one_that_waits_in_an_endless_burst():
    hall = Harness(Desk)
    alice = hall.open()
    alice.run(Desk.plan(3 * AT_ONCE, 1, True))
    tick(hall, 1)
    serving = alice.run(Desk.serve())
    for number in range(20):
        hall.now_ns += 1_000_000
        hall.wall_ns += 1_000_000
        alice.run(Desk.join(number))
    assert serving.is_done


def test_timers_that_become_due_during_a_burst_do_not_starve_a_command_that_waits():
    hall = Harness(Desk)
    alice = hall.open()
    for step in range(20):
        alice.run(Desk.plan(3 * AT_ONCE, 1 + step / 1_000))
    tick(hall, 1)
    serving = alice.run(Desk.serve())
    for number in range(40):
        hall.now_ns += 1_000_000
        hall.wall_ns += 1_000_000
        alice.run(Desk.join(number))
    assert serving.is_done


def test_a_timer_that_is_set_in_a_burst_for_the_past_is_due_at_the_real_time():
    hall, alice = begin_burst()
    tick(hall, 1)
    assert alice.run(Seats.remind("past", 1, SECOND_NS)).is_done
    assert hall.machine.system.timer_places[Seats.fsm_name, "past/0"].deadline_ns == hall.wall_ns


def test_commands_cannot_add_timers_faster_than_the_burst_fires_them():
    _, alice = begin_burst()
    assert alice.run(Seats.remind("few", AT_ONCE // 2)).is_done
    assert not alice.run(Seats.remind("many", AT_ONCE // 2 + 1)).is_done


def test_a_burst_goes_on_with_timers_that_have_become_due_long_ago_during_it():
    hall = Harness(Seats)
    alice = hall.open()
    alice.run(Seats.reserve("a", 0, COUNT, 1))
    alice.run(Seats.reserve("a", COUNT, COUNT, 2))
    for _ in range(10):
        tick(hall, 1)
    assert 0 < alice.run(Seats.count()).value < COUNT


@pytest.mark.parametrize("seconds", [5, 100])
def test_an_outage_during_a_burst_makes_every_command_wait(seconds):
    hall, alice = begin_burst()
    hall.stop(seconds)
    reply = alice.run(Seats.count())
    assert hall.machine.answers.stored(alice.id, reply.sequence) is StoredState.DEFERRED, "no default timeout applies"
    finish(hall)
    assert reply.value == 0


@pytest.mark.slow
@pytest.mark.untimed
def test_a_command_that_waits_for_a_burst_times_out_and_has_no_effect():
    with SimulatedCluster(replicas=1, plugins=[Seats]) as cluster:
        client = cluster.client()
        client.submit(Seats.reserve("a", 0, 80 * AT_ONCE, 1))
        with slow_entries(cluster.world):
            cluster.world.nodes[0].slow_disk(lambda: 0.2)
            cluster.advance(2)
            with pytest.raises(WaitTimeout):
                client.submit(Seats.lease(60), timeout=1)
            with pytest.raises(Unavailable, match=r"overdue timers.*nothing was applied"):
                client.submit(Seats.lease(60))
        assert client.submit(Seats.lease(60))


@pytest.mark.slow
@pytest.mark.untimed
def test_a_command_outlasts_the_default_timeout_behind_the_timers_of_an_outage():
    with SimulatedCluster(replicas=1, plugins=[Seats]) as cluster:
        cluster.client().submit(Seats.reserve("a", 0, 80 * AT_ONCE, 10))
        cluster.kill(0)
        cluster.advance(60)
        with slow_entries(cluster.world):
            cluster.restart(0)
            cluster.world.nodes[0].slow_disk(lambda: 0.2)
            client = cluster.client()
            with pytest.raises(WaitTimeout):
                client.submit(Seats.count(), timeout=1)
            assert client.submit(Seats.count()) == 0
