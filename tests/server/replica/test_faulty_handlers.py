"""A slow, hanging or crashing handler harms only its plugin. Covers: SAFETY 119."""

from __future__ import annotations

import threading
from collections import Counter, defaultdict
from collections.abc import Callable
from datetime import timedelta
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from tauraft.commands import Put
from tauraft.errors import Shutdown
from tauraft.fsm import FSM, Context, Table, applies, session_ended
from tauraft.fsm.codecs.payloads import encode_message
from tauraft.fsm.tables import PROGRESS_ROWS
from tauraft.limits import SECOND_NS
from tauraft.node.plugins import watchdog
from tauraft.node.plugins.deaths import HandlerDeaths
from tauraft.protocol.system import Close, Open, Resume, RetryTimers, Suspend, Transaction
from tauraft.server.replica.proposing.pacing import FEWEST_AT_ONCE
from tauraft.server.state_machine import AT_ONCE, AWAITED, HandlerMonitor, Item, load_plugins
from tauraft.server.state_machine.handlers import guard
from tauraft.server.state_machine.timers.firing import Firing
from tauraft.util.helper_threads import is_helper_thread
from tests.server.replica.cluster import Cluster

pytestmark = pytest.mark.slow

NAME = "acme.mill"
WORK: dict[str, Callable[[Any], object]] = {}  # what ``Mill.grind`` does for each grain


class Mill(FSM, name=NAME):
    sacks: Table[int, str]

    @applies
    def grind(self, context: Context, grain: str) -> None:
        self.sacks[len(self.sacks)] = grain
        WORK.get(grain, bool)(self)

    @applies
    def grind_by(self, context: Context, grain: str, deadline_ns: int) -> None:
        if context.data_ns < deadline_ns:
            context.run(Mill.grind(grain))

    @applies
    def plan(self, context: Context, grain: str, timers: int, is_hold: bool = False) -> None:
        for number in range(timers):
            clock = "cluster" if is_hold else None
            context.schedule(str(number), timedelta(seconds=0.2), Mill.grind(grain), clock=clock)

    @applies
    def keep_grinding(self, context: Context, grain: str) -> None:
        WORK[grain](self)
        context.schedule("next", context.now_ns, Mill.keep_grinding(grain))

    @session_ended
    def sweep(self, session: int, context: Context) -> None:
        WORK.get("sweep", bool)(self)


class Oven(FSM, name="acme.oven"):
    @applies
    def bake(self, context: Context, grains: tuple[str, ...] = ()) -> None:
        for grain in grains:
            context.run(Mill.grind(grain))

    @applies
    def check(self, context: Context, loaf: int, after_s: float = 1.0) -> None:
        context.schedule(str(loaf), context.wall_time + timedelta(seconds=after_s), Oven.check(loaf))


class Rig:
    """Three members with the plugins above, and three sessions. The member "a" leads."""

    def __init__(self) -> None:
        self.cluster = cluster = Cluster("abc").start()
        for letter in "abc":
            cluster[letter].machine.runner.monitor = HandlerMonitor("/raft/test", cluster.clock.monotonic_ns)
        self.leader = cluster.elect("a")
        cluster.tick(15)
        for number in range(3):
            self.leader.propose_system(Open(b"%d" % number, b"hash", 3_600 * SECOND_NS, "a", "host", 1, "test"))
        cluster.tick(2)
        assert self.leader.machine.logs_effects
        self._sessions = [session.id for session in self.leader.machine.sessions]
        self._sequences: dict[int, Any] = defaultdict(lambda: count(1))

    def send(self, *commands: Any, session: int = 0) -> Item:
        sender = self._sessions[session]
        items = [Item(sender, next(self._sequences[sender]), 0, 0, encode_message(one)) for one in commands]
        self.leader.intake.propose(items)
        return items[-1]

    def run(self, command: Any, session: int = 0) -> bytes:
        item = self.send(command, session=session)
        self.cluster.pump()
        while not self.has_answered(item):
            self.cluster.tick()
        return self.leader.intake.stored(item.session, item.sequence).data  # type: ignore[union-attr]

    def has_answered(self, item: Item) -> bool:
        return hasattr(self.leader.intake.stored(item.session, item.sequence), "data")

    def spend(self, seconds: float) -> Callable[[Any], None]:
        def spend(mill: Mill) -> None:
            self.cluster.clock.now_ns += int(seconds * SECOND_NS)

        return spend

    def compute(self, mill: Mill) -> None:
        """Take 4 s, while the other members keep running. Heartbeats can be sent only if this is in a helper thread."""
        cluster, others = self.cluster, [letter for letter in "abc" if self.cluster[letter] is not self.leader]
        for _ in range(10):
            self.has_sent.clear()
            cluster.clock.now_ns += 4 * SECOND_NS // 10
            if is_helper_thread():
                self.has_sent.wait(1)
            for _ in range(4):
                frames, cluster.frames = cluster.frames, []
                for sender, to, frame in frames:
                    if to in others:
                        cluster[to].frames_received(sender, [frame])
                for letter in others:
                    cluster[letter]._pacer.next_tick_ns = 0
                    cluster[letter].turn()

    def watch_heartbeats(self) -> None:
        self.has_sent = threading.Event()
        for letter in "abc":
            long_apply = self.cluster[letter].applying._long
            long_apply._send_now = lambda messages, send=long_apply._send_now: (send(messages), self.has_sent.set())  # type: ignore[misc]

    def restart_with(self, directory: Path) -> None:
        """Give the leader what a new process would find in its file."""
        self.leader.proposer.preparing.guard.deaths = HandlerDeaths(str(directory), "/raft/test")  # type: ignore[union-attr]

    @property
    def sacks(self) -> list[str]:
        return list(self.leader.machine.tables[f"{NAME}/sacks"].values())

    @property
    def suspended(self) -> str:
        return self.leader.machine.system.manifest[NAME].suspended


@pytest.fixture
def rig(monkeypatch: pytest.MonkeyPatch) -> Rig:
    monkeypatch.setattr("tests.server.replica.cluster.load_plugins", lambda *_, **__: load_plugins([Mill, Oven]))
    monkeypatch.setattr(guard, "WAIT_S", 0.002)
    WORK.clear()
    return Rig()


@pytest.fixture
def short_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(guard, "LIMIT_S", 0.02)
    monkeypatch.setattr(guard, "GRACE_S", 0.05)
    monkeypatch.setattr(watchdog, "CHECK_EVERY_S", 0.01)


def spin(mill: Mill) -> None:
    for number in range(300_000):  # this takes seconds, so that a broken limit fails a test instead of hanging it
        try:
            mill.sacks[number % 50] = "chaff"
            sum(range(300))
        except Exception:
            continue


def test_a_handler_that_is_slow_at_its_first_call_causes_no_election(rig: Rig) -> None:
    term, WORK["rye"] = rig.leader.raft.term, rig.compute
    rig.watch_heartbeats()
    rig.run(Mill.grind("rye"))
    rig.run(Mill.grind("rye"))
    assert [rig.cluster[letter].raft.term for letter in "abc"] == [term] * 3 and rig.sacks == ["rye"] * 2


def test_a_handler_that_is_only_sometimes_slow_does_not_depose_a_second_leader(rig: Rig) -> None:
    cluster, WORK["rye"] = rig.cluster, rig.compute
    rig.watch_heartbeats()
    rig.run(Mill.grind("oats"))
    rig.send(Mill.grind("rye"))
    cluster.tick(20)
    (rig.leader,) = (cluster[letter] for letter in "bc" if cluster[letter].roster.is_leader)
    term = rig.leader.raft.term
    rig.run(Mill.grind("oats"))
    rig.send(Mill.grind("rye"))
    cluster.tick(2)
    assert [cluster[letter].raft.term for letter in "abc"] == [term] * 3 and rig.sacks == ["oats", "oats", "rye"]


def test_a_handler_needs_a_thread_only_until_it_has_run_quickly_and_after_a_slow_call(rig: Rig) -> None:
    seen: list[bool] = []
    WORK.update(oats=lambda mill: seen.append(is_helper_thread()), rye=rig.spend(0.3))
    for grain in ("oats", "oats", "rye", "oats"):
        rig.run(Mill.grind(grain))
    assert seen == [True, False, True]


def test_other_plugins_get_their_turn_between_queued_slow_commands(rig: Rig) -> None:
    WORK["rye"] = rig.spend(0.5)
    last = rig.send(*[Mill.grind("rye")] * 30)
    rig.run(Put("k", b""), session=1)
    rig.run(Oven.bake(), session=2)
    assert len(rig.sacks) <= 2
    while not rig.has_answered(last):
        rig.cluster.tick()
    assert rig.sacks == ["rye"] * 30


def test_slow_commands_do_not_get_another_plugin_suspended_for_its_recurring_timers(rig: Rig) -> None:
    WORK["rye"] = rig.spend(0.3)
    rig.send(*[Oven.check(loaf, 1 + loaf / 200) for loaf in range(200)], session=1)
    rig.cluster.tick(2)
    last = rig.send(*[Mill.grind("rye")] * 40)
    while not rig.has_answered(last):
        rig.cluster.tick()
    assert not rig.leader.machine.system.manifest["acme.oven"].suspended


def test_slow_timers_on_the_cluster_clock_leave_time_for_another_plugins_queue(rig: Rig) -> None:
    WORK["rye"] = rig.spend(0.3)
    rig.run(Oven.check(0))
    rig.run(Mill.keep_grinding("rye"))
    rig.cluster.tick(15)
    bake = rig.send(Oven.bake(), session=1)
    rig.cluster.tick(15)
    assert rig.has_answered(bake)


def test_commands_that_an_entry_has_no_time_for_keep_their_order(rig: Rig) -> None:
    WORK["rye"] = rig.spend(0.5)
    put = rig.send(Mill.grind("rye"), Mill.grind("oats"), Mill.grind("spelt"), Put("k", b""))
    rig.cluster.pump()
    assert rig.sacks == ["rye"] and not rig.has_answered(put)
    rig.cluster.tick(10)
    assert rig.sacks == ["rye", "oats", "spelt"] and rig.has_answered(put) and not rig.leader.proposer.pending


@pytest.mark.parametrize(("timer_s", "last_portions"), [(0.0, [AT_ONCE] * 3), (0.004, [FEWEST_AT_ONCE] * 3)])
def test_slow_timers_of_a_bundled_plugin_fire_in_smaller_portions(
    rig: Rig, monkeypatch: pytest.MonkeyPatch, timer_s: float, last_portions: list[int]
) -> None:
    machine, fire, fired = rig.leader.machine, Firing._fire, Counter[int]()

    def fire_slowly(firing: Firing, due: Any) -> bool:
        if firing is machine._firing:
            rig.spend(timer_s)(None)
            fired[firing._runner.context.index] += 1
        return fire(firing, due)

    monkeypatch.setattr(Firing, "_fire", fire_slowly)
    rig.run(Transaction(tuple(encode_message(Put(f"k{number}", b"", ttl=1)) for number in range(250))))
    rig.cluster.tick(30)
    assert fired.total() == 250 and list(fired.values())[-4:-1] == last_portions


@pytest.mark.parametrize("is_hold", [False, True], ids=["data", "cluster"])
def test_bundled_commands_pass_slow_timers_and_the_plugins_own_that_read_a_clock_do_not(
    rig: Rig, is_hold: bool
) -> None:
    WORK["rye"] = rig.spend(0.5)
    rig.run(Mill.plan("rye", 20, is_hold))
    rig.cluster.tick(3)
    rig.run(Put("k", b""), session=1)
    assert 0 < len(rig.sacks) <= 3
    rig.run(Mill.grind_by("oats", 1 << 62))
    assert rig.sacks == ["rye"] * 20 + ["oats"]
    now_ns = rig.leader.machine.state.now_ns
    rig.cluster.tick(5)
    rig.run(Put("k", b""))
    assert rig.leader.machine.state.now_ns > now_ns


@pytest.mark.usefixtures("short_limits")
@pytest.mark.parametrize("has_run_quickly", [False, True])
def test_an_endless_loop_fails_its_command_and_is_rolled_back(rig: Rig, has_run_quickly: bool) -> None:
    WORK["stones"] = spin
    if has_run_quickly:
        rig.run(Mill.grind("oats"))
    with watchdog.Watchdog(lambda: [rig.leader.machine.runner.monitor]).running():
        assert b"HandlerTimeout" in rig.run(Mill.grind("stones"))
    assert rig.sacks == ["oats"] * has_run_quickly and not rig.suspended
    rig.cluster.tick(2)
    assert len({rig.cluster[letter].machine.tables.digest() for letter in "abc"}) == 1


@pytest.mark.usefixtures("short_limits")
def test_a_blocked_handler_is_abandoned_and_writes_nothing_when_it_wakes(rig: Rig) -> None:
    lock, has_gone_on = threading.Lock(), threading.Event()

    def block(mill: Mill) -> None:
        try:
            lock.acquire(timeout=10)
            has_gone_on.set()  # from Python 3.14 on, the exception arrives only in the next function
        finally:
            has_gone_on.set()

    WORK["stones"] = block
    with lock:
        assert b"HandlerTimeout" in rig.run(Mill.grind("stones"))
    assert not has_gone_on.wait(0.1)
    rig.run(Mill.grind("oats"))
    assert rig.sacks == ["oats"]


@pytest.mark.usefixtures("short_limits")
def test_a_plugin_that_hangs_twice_is_suspended_and_keeps_its_remaining_timers(rig: Rig) -> None:
    WORK["stones"] = lambda mill: (rig.spend(1)(mill), spin(mill))  # type: ignore[func-returns-value]
    rig.run(Mill.plan("stones", 3))
    rig.cluster.tick(10)
    assert "did not return" in rig.suspended
    rig.run(Oven.bake())
    WORK.clear()
    rig.leader.propose_system(Resume(NAME))
    rig.cluster.tick(10)
    # The timer that was stopped is kept too. With the same code, it fires only on request (SAFETY 125).
    assert rig.sacks == ["stones"] * 2 and [
        one.has_failed for one in rig.leader.machine.kept_timers.index.groups()
    ] == [True]
    assert len(list(rig.leader.machine.kept_timers)) == 1
    rig.leader.propose_system(RetryTimers(NAME))
    rig.cluster.tick(10)
    assert rig.sacks == ["stones"] * 3


@pytest.mark.usefixtures("short_limits")
@pytest.mark.parametrize("why", ["it has hung", AWAITED], ids=["by an operator", "after a restore"])
def test_a_plugin_whose_missed_calls_hang_stays_suspended_and_the_cluster_goes_on(rig: Rig, why: str) -> None:
    calls: list[None] = []

    def hang(mill: Mill) -> None:
        calls.append(None)
        if len(calls) < 6:  # otherwise an endless repetition would hang the test
            rig.spend(0.3)(mill)
            spin(mill)

    WORK["sweep"] = hang
    rig.leader.proposer.propose_first(Suspend(NAME, 1, why))
    for session in list(rig.leader.machine.sessions)[1:]:
        rig.leader.propose_system(Close(session.id))
    rig.leader.propose_system(Resume(NAME))
    rig.cluster.tick(30)
    rig.run(Oven.bake())
    assert len(calls) in (2, 4) and rig.suspended  # after a restore, the leader sends a request of its own


@pytest.mark.usefixtures("short_limits")
@pytest.mark.parametrize(
    ("grains", "faulty"), [(("stones",), NAME), (("oats",) * 900, "acme.oven")], ids=["one", "many"]
)
def test_a_plugin_is_blamed_for_the_calls_of_another_only_if_one_of_them_hangs(
    rig: Rig, grains: tuple[str, ...], faulty: str
) -> None:
    WORK["stones"] = lambda mill: (rig.spend(0.3)(mill), spin(mill))  # type: ignore[func-returns-value]
    WORK["oats"] = lambda mill: (rig.spend(0.001)(mill), sum(range(100_000)))  # type: ignore[func-returns-value]
    for _ in range(2):
        rig.run(Oven.bake(grains))
    assert [name for name, active in rig.leader.machine.system.manifest.items() if active.suspended] == [faulty]


@pytest.mark.usefixtures("short_limits")
@pytest.mark.parametrize("module", ["bdb", "tauraft.fsm.tables"])
def test_a_handler_is_not_stopped_in_a_debugger_or_in_taurafts_own_code(rig: Rig, module: str) -> None:
    rest = eval("lambda: wait(0.2)", {"__name__": module, "wait": threading.Event().wait})
    WORK["rye"] = lambda mill: rest()
    rig.run(Mill.grind("rye"))
    assert rig.sacks == ["rye"]


def test_heartbeats_go_on_while_many_writes_are_rolled_back(rig: Rig) -> None:
    calls: list[None] = []

    def write_and_fail(mill: Mill) -> None:
        for _ in range(3 * PROGRESS_ROWS):
            mill.sacks[0] = "chaff"
        rig.leader.machine.tables.on_progress = lambda: calls.append(None)
        raise ValueError

    WORK["stones"] = write_and_fail
    rig.run(Mill.grind("stones"))
    assert len(calls) >= 3


def exhaust_memory(*arguments: object) -> None:
    raise MemoryError


def test_a_memory_error_in_the_handlers_own_code_fails_only_its_command(rig: Rig) -> None:
    WORK["stones"] = exhaust_memory
    assert b"OutOfMemory" in rig.run(Mill.grind("stones"))
    assert rig.sacks == []


def test_a_memory_error_in_taurafts_code_stops_the_replica_and_counts_as_a_death(rig: Rig, tmp_path: Path) -> None:
    write = eval("lambda: fail()", {"__name__": "tauraft.fsm.tables", "fail": exhaust_memory})
    WORK["stones"] = lambda mill: write()
    for each in (rig, Rig()):
        each.restart_with(tmp_path)
        with pytest.raises(Shutdown, match=f"{NAME}/grind.* not in the log"):
            each.run(Mill.grind("stones"))
    last = Rig()
    last.restart_with(tmp_path)
    assert b"died twice" in last.run(Mill.grind("stones"))


def die_in(directory: Path, payload: bytes, *, after: tuple[bytes, ...] = ()) -> bool:
    """Start a process, let it survive the calls ``after``, and return whether it then begins the fatal call."""
    deaths = HandlerDeaths(str(directory), "/raft/test")
    for earlier in after:
        assert deaths.entering((NAME, "grind"), earlier)
        deaths.left()
    begins = deaths.entering((NAME, "grind"), payload)
    deaths.close()
    return begins


def test_a_call_that_has_ended_the_process_twice_is_refused_until_the_next_start(tmp_path: Path) -> None:
    assert [die_in(tmp_path, b"stones", after=(b"oats",) * (start == 1)) for start in range(4)] == [1, 1, 0, 1]


def test_a_handler_that_dies_at_each_first_call_is_refused_whatever_its_arguments(tmp_path: Path) -> None:
    assert [die_in(tmp_path, b"%d" % start) for start in range(3)] == [True, True, False]


@pytest.mark.parametrize("survived", [b"oats", b"another command"])
def test_kills_of_a_busy_leader_convict_no_handler(tmp_path: Path, survived: bytes) -> None:
    for start in range(5):
        assert die_in(tmp_path, b"oats" if survived == b"oats" else b"%d" % start, after=(survived,))
