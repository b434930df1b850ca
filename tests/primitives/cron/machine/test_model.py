"""Compares the cron state machine with a list-based model, over random commands, clock steps and lost sessions.

The model has no indexes or timers, and scans all its ticks each time. Each duration has its own number of microseconds,
so no two end at the same moment and the order of events is unambiguous.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

import pytest
from hypothesis import settings, strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

from tauraft import errors
from tauraft.protocol.system import Tick
from tauraft.testing import check_fsm
from tauraft_plugins.cron.fsm import Cron
from tauraft_plugins.cron.machine.calendar import moment
from tauraft_plugins.cron.machine.tables import MAX_LOSSES
from tauraft_primitives.cron.messages import (
    Assigned,
    Declare,
    Delete,
    Finish,
    GiveBack,
    Pause,
    Policy,
    Register,
    Serve,
    Start,
    Trigger,
)
from tauraft_primitives.cron.specs import read_spec
from tests.primitives.harness import Harness, Reply, SessionOf

pytestmark = pytest.mark.untimed

EVERY_US = {"a": 10_000_000, "b": 7_300_000}
DECLARATIONS: dict[str, Any] = {
    "job": st.sampled_from("ab"),
    "overlap": st.sampled_from(["forbid", "allow", "queue_one", "replace"]),
    "misfire": st.sampled_from(["latest", "all", "earliest"]),
    "delivery": st.sampled_from(["at_least_once", "at_least_once", "at_most_once"]),
    "retries": st.integers(0, 2),
    "with_timeout": st.booleans(),
}


@dataclass(eq=False)
class ModelTick:
    job: str
    at: int  # in microseconds
    number: int
    state: str = "FIRED"
    attempts: int = 0
    failures: int = 0
    losses: int = 0
    where: str = "pending"  # pending, held, resting or over
    token: int = 0
    session: SessionOf | None = None
    given_by: Reply[Any] | None = None
    due: int | None = None  # when the backoff or the timeout ends, in microseconds
    reason: str | None = None
    is_cut_off: bool = False  # whether it awaits the repeat of an attempt whose session was lost
    is_orphan: bool = False  # whether its job was deleted, even if another job has taken the name; from level 4 on
    may_be_stopped: bool = False  # whether its job had overlap="replace" when its runner got it
    doubts: list[ModelTick] = field(default_factory=list)  # the ticks that wait for a sign of life from its run

    @property
    def began(self) -> bool:
        return bool(self.attempts or self.failures)


@dataclass(eq=False)
class ModelJob:
    policy: Policy
    mark: int  # the wall time up to which ticks have been handled, in microseconds
    is_paused: bool = False


@dataclass(eq=False)
class ModelRunner:
    session: SessionOf
    served: Reply[Assigned] | None = None
    waits: bool = False
    given: list[ModelTick] = field(default_factory=list)


class CronAgainstModel(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.replica = Harness(Cron)
        self.operator = self.replica.open()
        self.jobs: dict[str, ModelJob] = {}
        self.ticks: list[ModelTick] = []
        self.runners = [self.new_runner() for _ in range(3)]
        self.line: list[ModelRunner] = []  # the runners that wait for a tick, in order
        self.tokens: list[tuple[int, ModelRunner]] = []
        self.left_over: dict[int, tuple[str, SessionOf | None]] = {}  # the runs that have timed out, by token
        self.durations = 0

    @property
    def fsm(self) -> Any:
        return self.replica.fsm(Cron)

    @property
    def now(self) -> int:
        return self.replica.wall_ns // 1_000

    def new_runner(self) -> ModelRunner:
        runner = ModelRunner(self.replica.open())
        runner.session.run(Register(("a", "b")))
        return runner

    def lasting(self, whole: float) -> float:
        """Return ``whole`` plus a unique fraction, so that no two durations end at the same moment."""
        self.durations += 1
        return whole + self.durations * 1e-5

    # ---- the model ----

    def of(self, job: str, *where: str) -> list[ModelTick]:
        return sorted((t for t in self.ticks if t.job == job and t.where in where), key=lambda tick: tick.number)

    def end(self, tick: ModelTick, state: str, reason: str | None = None) -> None:
        tick.state, tick.where, tick.due, tick.session = state, "over", None, None
        tick.reason = reason

    def write(self, job: str, at: int, state: str = "FIRED", reason: str | None = None) -> None:
        tick = ModelTick(job, at, len(self.ticks), reason=reason)
        self.ticks.append(tick)
        if state != "FIRED":
            self.end(tick, state, reason)

    def admit_single(self, job: str, at: int, reason: str | None) -> None:
        policy = self.jobs[job].policy
        live, pending = self.of(job, "held", "resting"), self.of(job, "pending")
        ahead = next(iter(live or (pending if policy.misfire != "all" else ())), None)
        if ahead is None or policy.overlap != "forbid":
            return self.admit(job, at, False, reason)
        if ahead.is_cut_off or self.now - at > 60_000_000:
            waiting = [tick for tick in pending if not tick.began and tick is not ahead]
            if waiting and policy.misfire == "earliest":
                return self.write(job, at, "SKIPPED", "misfire")
            for tick in waiting if policy.misfire == "latest" else ():
                self.end(tick, "SKIPPED", "misfire")
            return self.write(job, at, reason=reason)
        if ahead.where != "held" or reason == "triggered":
            return self.write(job, at, "SKIPPED", "overlap")
        self.write(job, at)
        for tick in self.of(job, "held"):
            tick.doubts.append(self.ticks[-1])
        return None

    def shows_life(self, tick: ModelTick) -> None:
        for later in tick.doubts:
            if later.where == "pending" and not later.began and self.jobs[later.job].policy.overlap == "forbid":
                self.end(later, "SKIPPED", "overlap")
        tick.doubts = []

    def run_ends(self, tick: ModelTick) -> None:
        job, waiting = self.jobs.get(tick.job), [one for one in self.of(tick.job, "pending") if not one.began]
        if tick.doubts and job is not None:
            for later in {"latest": waiting[:-1], "earliest": waiting[1:]}.get(job.policy.misfire, ()):
                self.end(later, "SKIPPED", "misfire")
        tick.doubts = []

    def fire(self, job: str, at: int, makes_up: bool, reason: str | None = None) -> None:
        if not makes_up:
            self.admit_single(job, at, reason)
        else:
            self.admit(job, at, makes_up, reason)

    def admit(self, job: str, at: int, makes_up: bool, reason: str | None = None) -> None:
        policy = self.jobs[job].policy
        busy: Any = self.of(job, "held", "resting")
        pending = self.of(job, "pending")
        if pending and policy.misfire != "all":
            # Both jobs always have registered runners, so a tick that waits for a runner counts as running.
            if policy.overlap == "allow":
                makes_up = True
            else:
                busy, pending = True, pending if busy else pending[1:]
        if busy and policy.overlap != "allow" and not makes_up:
            if policy.overlap == "replace":
                for tick in self.of(job, "pending"):
                    self.end(tick, "LOST" if tick.began else "SKIPPED", "overlap")
                for tick in self.of(job, "held", "resting"):
                    if tick.state == "RUNNING" and not tick.may_be_stopped:
                        tick.reason = "cancelled"  # it keeps its place until its runner has been told
                    else:
                        self.end(tick, "LOST", "replaced")
            elif policy.overlap == "forbid" or pending:
                return self.write(job, at, "SKIPPED", "overlap")
        elif pending and not makes_up and policy.misfire != "all":
            if policy.misfire == "earliest":
                return self.write(job, at, "SKIPPED", "misfire")
            for tick in pending:
                self.end(tick, "LOST" if tick.began else "SKIPPED", "misfire")
        return self.write(job, at, reason=reason)

    def come_due(self, job: str) -> None:
        """Admit or skip every tick of ``job`` whose time the wall clock has passed."""
        known = self.jobs[job]
        every = EVERY_US[job]
        due = list(range((known.mark // every + 1) * every, self.now + 1, every))
        if not due or known.is_paused:
            return
        known.mark = due[-1]
        misfire = known.policy.misfire
        chosen = {"latest": due[-1:], "earliest": due[:1]}.get(misfire, due)
        for at in due:
            if at in chosen:
                self.fire(job, at, misfire == "all" and len(chosen) > 1)
            else:
                self.write(job, at, "SKIPPED", "misfire")

    def is_exclusive(self, job: str) -> bool:
        return job in self.jobs and self.jobs[job].policy.overlap in ("forbid", "queue_one")

    def settle(self, first: str = "a") -> None:
        for job in sorted(self.jobs, key=lambda job: (job != first, job)):
            while self.line:
                pending = self.of(job, "pending")
                allowed = self.jobs[job].policy.overlap == "allow"
                if not pending or (self.of(job, "held", "resting") and not allowed):
                    break
                if self.is_exclusive(job) and any(name == job for name, _ in self.left_over.values()):
                    break
                tick, runner = pending[0], self.line.pop(0)
                tick.where, tick.attempts, tick.session, tick.given_by = (
                    "held", tick.attempts + 1, runner.session, runner.served,
                )  # fmt: skip
                tick.may_be_stopped = self.jobs[job].policy.overlap == "replace"
                runner.waits = False
                runner.given.append(tick)
        for runner in self.runners:
            self.learn(runner)

    def learn(self, runner: ModelRunner) -> None:
        """Check that the machine assigned the same tick to the runner as the model did, and record the token."""
        for tick in runner.given:
            if tick.given_by is runner.served and tick.where == "held" and runner.served is not None and not tick.token:
                given = runner.served.value
                assert (given.job, given.scheduled_at, given.attempt) == (tick.job, moment(tick.at), tick.attempts)
                tick.token = given.token
                self.tokens.append((given.token, runner))

    def why_stopped(self, tick: ModelTick) -> str | None:
        """Return why a tick of an existing job gets no further attempt (SAFETY 59). A trigger earns one attempt."""
        if tick.reason == "cancelled":
            return "cancelled"
        if tick.is_orphan:
            return "deleted"
        is_wanted = tick.reason == "triggered" and not tick.attempts
        return "paused" if self.jobs[tick.job].is_paused and not is_wanted else None

    def back(self, tick: ModelTick) -> None:
        tick.state, tick.where, tick.session, tick.token, tick.due = "FIRED", "pending", None, 0, None
        if reason := "deleted" if tick.job not in self.jobs else self.why_stopped(tick):
            self.end(tick, "LOST" if tick.began else "SKIPPED", reason)

    def not_begun(self, tick: ModelTick) -> None:
        self.run_ends(tick)
        tick.attempts -= 1
        self.back(tick)

    def failed(self, tick: ModelTick) -> None:
        if tick.reason == "cancelled":
            self.lost(tick)
            return
        job = self.jobs.get(tick.job)
        self.run_ends(tick)
        tick.failures += 1
        tick.token = 0
        has_retries = job is not None and tick.failures <= job.policy.retries
        if has_retries and (reason := self.why_stopped(tick)):
            self.end(tick, "FAILED", reason)
        elif job is not None and has_retries:
            delay = job.policy.backoff * 2 ** (tick.failures - 1)
            tick.state, tick.where, tick.session = "FIRED", "resting", None
            tick.due = self.replica.now_ns // 1_000 + int(delay * 1_000_000)
        else:
            self.end(tick, "FAILED", tick.reason)

    def lost(self, tick: ModelTick) -> None:
        job = self.jobs.get(tick.job)
        self.run_ends(tick)
        tick.losses += 1
        tick.is_cut_off = True
        is_last = job is None or job.policy.delivery == "at_most_once" or tick.losses == MAX_LOSSES
        if is_last and tick.reason != "cancelled":
            self.end(tick, "LOST", "the runner was lost")
        else:
            self.back(tick)

    def stop_retries(self, job: str, reason: str) -> None:
        for tick in self.of(job, "resting"):
            self.end(tick, "LOST" if tick.is_cut_off else "FAILED", reason)

    def held_by(self, token: int, runner: ModelRunner) -> ModelTick | None:
        return next(
            (t for t in self.ticks if t.where == "held" and t.token == token and t.session is runner.session), None
        )

    # ---- rules ----

    @initialize(**DECLARATIONS)
    def begin_with_an_assigned_tick(self, **declaration: Any) -> None:
        """Without this, most examples would end before any runner gets a tick."""
        self.declare(**declaration)
        self.serve(0)
        self.time_passes(10)

    @rule(**DECLARATIONS)
    def declare(self, job: str, overlap: Any, misfire: Any, delivery: Any, retries: int, with_timeout: bool) -> None:
        policy = Policy(
            "any",
            delivery,
            misfire,
            None,
            overlap,
            0 if delivery == "at_most_once" else retries,
            self.lasting(3),
            self.lasting(6) if with_timeout else None,
        )
        spec = read_spec(f"@every {EVERY_US[job] // 1_000}ms")
        info = self.operator.run(Declare(job, spec, policy)).value
        known = self.jobs.get(job)
        if known is None:
            self.jobs[job] = ModelJob(policy, self.now)
        else:
            known.policy = policy
        every = EVERY_US[job]
        expected = None if self.jobs[job].is_paused else moment((self.jobs[job].mark // every + 1) * every)
        assert info.next_at == expected
        self.settle()

    @rule(place=st.integers(0, 2))
    def serve(self, place: int) -> None:
        runner = self.runners[place]
        first = "ab"[(self.replica.machine.state.revision + 1) % 2]
        reply = runner.session.run(Serve())
        if runner.waits:
            with pytest.raises(errors.InvalidCommand):
                _ = reply.value
            return
        runner.served, runner.waits = reply, True
        self.line.append(runner)
        self.settle(first)
        assert reply.is_done is not runner.waits

    @precondition(lambda self: self.tokens)
    @rule(data=st.data(), how=st.sampled_from(["start", "start", "ok", "ok", "error", "give back"]))
    def of_a_run(self, data: st.DataObject, how: str) -> None:
        token, runner = data.draw(st.sampled_from(self.tokens[-6:]))
        commands: dict[str, Any] = {
            "start": Start(token), "ok": Finish(token), "error": Finish(token, "no"), "give back": GiveBack(token),
        }  # fmt: skip
        if runner not in self.runners:
            return
        tick = self.held_by(token, runner)
        reply = runner.session.run(commands[how])
        if token in self.left_over and how != "start":
            assert reply.value is None
            self.settle(self.left_over.pop(token)[0])
            return
        if tick is None:
            with pytest.raises(errors.NotHolder):
                _ = reply.value
            return
        assert reply.value is None
        if how in ("ok", "error"):
            self.shows_life(tick)
        if how == "start":
            timeout = self.jobs[tick.job].policy.timeout if tick.job in self.jobs else None
            if tick.state != "RUNNING" and timeout is not None:
                tick.due = self.replica.now_ns // 1_000 + int(timeout * 1_000_000)
            tick.state, tick.is_cut_off = "RUNNING", False
        elif how == "ok":
            self.end(tick, "OK", None if tick.reason == "cancelled" else tick.reason)
        elif how == "error":
            self.failed(tick)
        else:
            self.not_begun(tick)
        self.settle()

    @rule(place=st.integers(0, 2))
    def session_is_lost(self, place: int) -> None:
        gone, self.runners[place] = self.runners[place], self.new_runner()
        gone.session.end()
        self.line = [runner for runner in self.line if runner is not gone]
        held = [tick for tick in self.ticks if tick.where == "held" and tick.session is gone.session]
        for tick in sorted(held, key=lambda tick: tick.token):
            self.lost(tick) if tick.state == "RUNNING" else self.not_begun(tick)
            self.settle()
        for token in sorted(token for token, (_, session) in self.left_over.items() if session is gone.session):
            self.settle(self.left_over.pop(token)[0])

    @precondition(lambda self: any(tick.doubts for tick in self.ticks))
    @rule(place=st.integers(0, 2))
    def session_is_renewed(self, place: int) -> None:
        session = self.runners[place].session
        self.replica.renew(session)
        for tick in self.ticks:
            if tick.where == "held" and tick.session is session:
                self.shows_life(tick)

    @rule(place=st.integers(0, 2))
    def runner_gives_up(self, place: int) -> None:
        """Withdraw the runner's wait, which is either pending or has an answer that the runner never received."""
        runner = self.runners[place]
        if runner.served is None:
            return
        runner.session.withdraw(runner.served)
        if runner.waits:
            self.line.remove(runner)
            runner.waits = False
        for tick in [t for t in self.ticks if t.given_by is runner.served and t.where == "held"]:
            if tick.state != "RUNNING":
                self.not_begun(tick)
        runner.served = None
        self.settle()

    @rule(seconds=st.integers(1, 15))
    def time_passes(self, seconds: int) -> None:
        target = self.now + int(self.lasting(seconds) * 1_000_000)
        while self.now < target:
            step = min([target - self.now, *(max(0, due - self.cluster_now) for due, _ in self.deadlines())])
            step = min([step, *(max(0, due - self.now) for due, _ in self.comings())])
            self.replica.now_ns += step * 1_000
            self.replica.wall_ns += step * 1_000
            self.replica.system(Tick())
            self.catch_up()

    @rule(seconds=st.integers(11, 60))
    def nobody_leads_for_a_while(self, seconds: int) -> None:
        ns = int(self.lasting(seconds) * 1_000_000) * 1_000
        self.replica.now_ns += ns
        self.replica.wall_ns += ns
        self.replica.system(Tick())
        self.catch_up()

    @property
    def cluster_now(self) -> int:
        return self.replica.now_ns // 1_000

    def deadlines(self) -> list[tuple[int, ModelTick]]:
        return sorted(((t.due, t) for t in self.ticks if t.due is not None), key=lambda pair: pair[0])

    def comings(self) -> list[tuple[int, str]]:
        times = [
            (job.mark // EVERY_US[name] + 1) * EVERY_US[name] for name, job in self.jobs.items() if not job.is_paused
        ]
        names = [name for name, job in self.jobs.items() if not job.is_paused]
        return sorted(zip(times, names, strict=True))

    def catch_up(self) -> None:
        """Handle all due events: first those of the cluster clock, then the others, each in time order.

        From level 8 on, a backoff follows the data clock, whose timers share a queue with the wall clock's (SAFETY 124).
        """
        while True:
            events: list[tuple[bool, int, ModelTick | str]] = [
                (tick.where == "resting", due - self.cluster_now, tick) for due, tick in self.deadlines()
            ]
            events += [(True, due - self.now, job) for due, job in self.comings()]
            overdue = [event for event in events if event[1] <= 0]
            if not overdue:
                return
            *_, subject = min(overdue, key=lambda event: event[:2])
            if isinstance(subject, str):
                self.come_due(subject)
            else:
                self.deadline_passes(subject)
            self.settle()

    def deadline_passes(self, tick: ModelTick) -> None:
        tick.due = None
        if tick.where == "resting":
            self.back(tick)
        else:
            if self.is_exclusive(tick.job):
                self.left_over[tick.token] = tick.job, tick.session
            self.failed(tick)

    @precondition(lambda self: self.jobs)
    @rule(data=st.data())
    def trigger(self, data: st.DataObject) -> None:
        job = data.draw(st.sampled_from(sorted(self.jobs)))
        at = self.now
        while at % 1_000_000 == 0 or any((tick.job, tick.at) == (job, at) for tick in self.ticks):
            at += 1
        row = self.operator.run(Trigger(job)).value
        assert row.scheduled_at == moment(at)
        self.fire(job, at, False, "triggered")
        self.settle()

    @precondition(lambda self: self.jobs)
    @rule(data=st.data())
    def pause_or_resume(self, data: st.DataObject) -> None:
        name = data.draw(st.sampled_from(sorted(self.jobs)))
        job = self.jobs[name]
        job.is_paused = not job.is_paused
        self.operator.run(Pause(name, job.is_paused))
        if job.is_paused:
            for tick in self.of(name, "pending"):
                self.end(tick, "LOST" if tick.began else "SKIPPED", "paused")
            self.stop_retries(name, "paused")
        else:
            job.mark = max(job.mark, self.now)
        self.settle()

    @precondition(lambda self: self.jobs)
    @rule(data=st.data())
    def delete(self, data: st.DataObject) -> None:
        name = data.draw(st.sampled_from(sorted(self.jobs)))
        del self.jobs[name]
        assert self.operator.run(Delete(name)).value is True
        for tick in self.of(name, "pending"):
            self.end(tick, "LOST" if tick.began else "SKIPPED", "deleted")
        self.stop_retries(name, "deleted")
        for tick in self.of(name, "held"):
            tick.is_orphan = True

    @rule()
    def snapshot(self) -> None:
        self.replica.restore_if_changed()

    # ---- invariants ----

    @invariant()
    def each_tick_has_the_row_that_the_model_says(self) -> None:
        rows = {key: (tick.state, tick.reason, tick.attempts) for key, tick in self.fsm.ticks.items()}
        expected = {(t.job, moment(t.at)): (t.state, t.reason, t.attempts) for t in self.ticks}
        assert rows == expected

    @invariant()
    def no_index_has_more(self) -> None:
        fsm = self.fsm
        assert sorted(fsm.pending) == sorted((t.job, self.order(t)) for t in self.ticks if t.where == "pending")
        live = [t for t in self.ticks if t.where in ("held", "resting")]
        assert sorted(fsm.live) == sorted((t.job, self.order(t)) for t in live)
        held = [t for t in live if t.where == "held"]
        assert len(fsm.runs) == len(fsm.by_session) == len(fsm.runs_of) == len(held)
        assert len(fsm.ledger) == len(fsm.ended) == len([t for t in self.ticks if t.where == "over"])
        assert len(fsm.waiting) == len(self.line)
        assert len(fsm.idle) == len(self.line)
        assert not fsm.owed and not fsm.stops
        timers = len([t for t in self.ticks if t.due is not None])
        system = self.replica.machine.system
        assert len(system.timers) + len(system.data_timers) == timers + 4, "each of the four sessions has a timer too"
        coming = [job for job in self.jobs.values() if not job.is_paused]
        assert len(system.wall_timers) == len(coming)

    def order(self, tick: ModelTick) -> int:
        order: int = self.fsm.ticks[tick.job, moment(tick.at)].order
        return order


@pytest.mark.slow
def test_random_cron_operations_match_the_model() -> None:
    chosen = settings(max_examples=60, stateful_step_count=40, deadline=None, derandomize=True)
    run_state_machine_as_test(CronAgainstModel, settings=chosen)


@pytest.mark.slow
def test_the_cron_state_machine_passes_check_fsm() -> None:
    check_fsm(Cron, examples=40)
