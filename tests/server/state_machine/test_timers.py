"""One plugin's timers must not starve the timers of other plugins."""

from __future__ import annotations

import time
from collections import Counter
from dataclasses import dataclass

import pytest

from tauraft import Cluster
from tauraft.errors import PluginSuspended
from tauraft.fsm import FSM, Command, Context, Table, applies
from tauraft.protocol.system import Tick
from tauraft.server.replica.proposing.backlog import CLOSES_AFTER_NS, MAX_BACKLOG_NS
from tauraft.server.state_machine import levels
from tauraft.server.state_machine.timers import AT_ONCE
from tauraft.testing import MemoryCluster
from tests.primitives.harness import SECOND_NS, Harness

NAME = "acme.polls"


@dataclass(frozen=True, slots=True)
class Poll(Command[None], fsm=NAME):
    """Reschedules itself for ``at_ns`` (or for now, if that is 0) each time it runs."""

    at_ns: int


class Polls(FSM, name=NAME):
    counts: Table[str, int]

    @applies(Poll)
    def poll(self, command: Poll, context: Context) -> None:
        self.counts["polls"] = self.counts.get("polls", 0) + 1
        context.schedule("poll", command.at_ns or context.now_ns, command)


@pytest.mark.parametrize("at_ns", [-1, 0, 1])
def test_a_timer_that_reschedules_itself_for_the_past_fires_every_ten_milliseconds(at_ns: int) -> None:
    replica = Harness(Polls)
    replica.open().run(Poll(at_ns))
    replica.advance(0.095)
    assert replica.fsm(Polls).counts["polls"] == 11


@pytest.mark.slow
def test_a_timer_that_is_always_due_does_not_starve_other_timers() -> None:
    """If that timer used every timer slot in each entry, keys, locks and sessions would never expire."""
    with MemoryCluster(plugins=[Polls]) as cluster:
        cluster.kv.put("k", b"v", ttl=5)
        cluster.submit(Poll(0))
        cluster.advance(6)
        assert cluster.kv.get("k") is None
        assert [row[1] for row in cluster.sql("SELECT key, value FROM acme_polls_counts")] == [602]


@dataclass(frozen=True, slots=True)
class Begin(Command[None], fsm=NAME):
    """Starts ``count`` timers, each of which runs every ``every_ns``."""

    count: int
    every_ns: int


@dataclass(frozen=True, slots=True)
class Again(Command[None], fsm=NAME, by_timer=True):
    number: int
    every_ns: int


class Ticks(FSM, name=NAME):
    counts: Table[int, int]

    @applies(Begin)
    def begin(self, command: Begin, context: Context) -> None:
        for number in range(command.count):
            self.again(Again(number, command.every_ns), context)

    @applies(Again)
    def again(self, command: Again, context: Context) -> None:
        context.schedule(str(command.number), context.now_ns + command.every_ns, command)


@pytest.mark.slow
def test_a_plugin_whose_timers_are_due_faster_than_they_can_run_is_suspended(caplog: pytest.LogCaptureFixture) -> None:
    """Otherwise the backlog would keep other plugins' deadlines from ever being reached."""
    # The long session outlasts the slow handler even on a busy machine.
    with Cluster(
        "/raft/ticks", storage="memory", discovery=[], force_bootstrap=True, plugins=[Ticks], session_ttl=120
    ) as cluster:
        cluster.submit(Begin(2_000, 1_000_000), timeout=60)
        cluster.kv.put("k", b"v", timeout=60)
        with pytest.raises(PluginSuspended, match="its timers were due faster than they can run"):
            while True:
                cluster.submit(Begin(0, 1_000_000), timeout=60)
    assert "acme.polls is suspended" in caplog.text


@dataclass(frozen=True, slots=True)
class Remind(Command[int], fsm="acme.notes"):
    """Schedules ``count`` timers that are due almost immediately. Returns how many timers have fired so far."""

    count: int


@dataclass(frozen=True, slots=True)
class End(Command[None], fsm="acme.notes", by_timer=True):
    number: int


class Notes(FSM, name="acme.notes"):
    counts: Table[str, int]

    @applies(Remind)
    def remind(self, command: Remind, context: Context) -> int:
        first = self.counts.get("begun", 0)
        for number in range(first, first + command.count):
            context.schedule(str(number), context.now_ns + 1, End(number))
        self.counts["begun"] = first + command.count
        return self.counts.get("ended", 0)

    @applies(End)
    def end(self, command: End, context: Context) -> None:
        self.counts["ended"] = self.counts.get("ended", 0) + 1


@pytest.mark.slow
def test_callers_that_schedule_too_many_timers_do_not_get_the_plugin_suspended() -> None:
    """Otherwise a program that puts keys with a short TTL as fast as it can would get the plugin suspended."""
    with Cluster(
        "/raft/notes", storage="memory", discovery=[], force_bootstrap=True, plugins=[Notes], session_ttl=120
    ) as cluster:
        begun, ends_at = 0, time.monotonic() + (MAX_BACKLOG_NS + 2 * CLOSES_AFTER_NS) / SECOND_NS
        while time.monotonic() < ends_at:
            cluster.submit(Remind(2_000), timeout=60)
            begun += 2_000
        while cluster.submit(Remind(0), timeout=60) < begun:
            cluster.kv.put("others", b"go on", timeout=60)


@dataclass(frozen=True, slots=True)
class Ring(Command[None], fsm="acme.bells"):
    """Schedules ``count`` bells for ``at_ns``. With a ``count`` of 0, the command is itself a bell and rings."""

    at_ns: int
    count: int = 0


class Bells(FSM, name="acme.bells"):
    rung: Table[int, int]

    @applies(Ring)
    def ring(self, command: Ring, context: Context) -> None:
        for number in range(command.count):
            context.schedule(str(number), command.at_ns, Ring(command.at_ns))
        if not command.count:
            assert context.now_ns >= command.at_ns, "never early"
            self.rung[len(self.rung)] = context.index


def ring_a_crowd(level: int, count: int, first_ns: int = 0) -> tuple[Harness, int]:
    """Schedule ``count`` bells for the same time, and return the replica and that time."""
    replica = Harness(Bells, level=level)
    at_ns = replica.now_ns + SECOND_NS
    replica.open().run(Ring(at_ns, count))
    return replica, at_ns


def test_timers_with_one_deadline_fire_in_bounded_batches() -> None:
    """Firing all timers at once would delay other commands, including keepalives, so clients could lose their locks."""
    replica, at_ns = ring_a_crowd(levels.SPREADS_TIMERS, 20 * AT_ONCE + 1)
    later_ns = at_ns + 5 * SECOND_NS
    for _ in range(21):
        replica.now_ns = replica.machine.state.timers.hold_back(later_ns)
        assert not replica.machine.state.timers.has_backlog(replica.now_ns)
        replica.system(Tick())
    rung = Counter(replica.fsm(Bells).rung.values())
    assert sorted(rung.values()) == [1, *[AT_ONCE] * 20]
    assert replica.machine.state.timers.hold_back(later_ns) == later_ns


def test_timers_with_one_deadline_are_not_spread_at_level_1() -> None:
    replica, at_ns = ring_a_crowd(1, 3 * AT_ONCE)
    assert {deadline for deadline, _ in replica.machine.system.timers if deadline < 10 * SECOND_NS} == {at_ns}
    assert replica.machine.state.timers.hold_back(at_ns + SECOND_NS) == at_ns, "they are reached all the same"


def test_a_timer_takes_the_first_free_slot_at_or_after_its_deadline() -> None:
    replica, at_ns = ring_a_crowd(levels.SPREADS_TIMERS, 4 * AT_ONCE)
    timers = replica.machine.state.timers

    def place_of(key: str) -> int:
        place = replica.machine.system.timer_places.get(("acme.bells", key))
        assert place is not None
        return place.deadline_ns - at_ns

    assert [place_of(str(number)) for number in (0, AT_ONCE - 1, AT_ONCE, 4 * AT_ONCE - 1)] == [0, 0, 1, 3]

    def schedule(key: str) -> int:
        replica.machine.runner.in_own_scope(lambda: timers.schedule("acme.bells", key, at_ns, b""))
        return place_of(key)

    assert schedule("late") == 4
    replica.machine.runner.in_own_scope(lambda: timers.cancel("acme.bells", "0"))
    assert schedule("later") == 0
