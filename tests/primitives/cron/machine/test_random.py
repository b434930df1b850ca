"""Sends seeded random sequences of all cron commands to one machine, and checks cron's rules after every entry.

The sequences include withdrawals, ended sessions, snapshots, eviction, clock steps and a raise of the cluster level. The
limits are lowered, so that they are reached. The checks are those of the chaos test (``checkers/cron_log.py``).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from datetime import datetime, timedelta
from random import Random
from typing import Any, Final
from unittest.mock import patch

import pytest

from tauraft import errors
from tauraft.fsm import Command
from tauraft.server.state_machine import levels
from tauraft.server.state_machine.batch import Item
from tauraft.types import Owner
from tauraft_plugins.cron.fsm import Cron
from tauraft_plugins.cron.machine import crews, endings, notices, outcomes
from tauraft_plugins.cron.machine.tables import Tables
from tauraft_primitives.cron import messages as m
from tauraft_primitives.cron.specs import read_spec
from tests.primitives.cron.jobs import START
from tests.primitives.harness import Harness, Reply, SessionOf
from tests.simulator.chaos.checkers.cron_log import CronLog

pytestmark = pytest.mark.untimed

# A function can have a job of its own name, and a job can have the name of another function.
FUNCTIONS: Final = ("a", "b", "c")
JOBS: Final = (*FUNCTIONS, "x", "y")
SCHEDULES: Final = tuple(read_spec(f"@every {seconds}s") for seconds in (2, 5, 3_600))
OUTLIVE_JOBS: Final = {"ticks", "ended", "ledger", "outputs", "watched", "notices", "unreported", "burst"}
WAITS: Final = (m.Serve, m.Take, m.AwaitStop, m.AwaitCancel, m.AwaitFailure)


@contextmanager
def small_limits() -> Iterator[None]:
    with ExitStack() as patches:
        for module, name, value in (
            (crews, "MAX_RUNS_OF_FUNCTION", 2), (notices, "MAX_NOTICES", 12), (notices, "MAX_LOSSES", 2),
            (endings, "MAX_LOSSES", 2), (outcomes, "MAX_JOB_LEDGER", 6), (outcomes, "MAX_LEDGER", 15),
        ):  # fmt: skip
            patches.enter_context(patch.object(module, name, value))
        yield


class CheckedReplica(Harness):
    """A replica that checks cron's rules after each entry, and fails if a handler has a bug."""

    log: CronLog | None = None

    def commit(self, items: list[Item]) -> None:
        raised: list[BaseException] = []
        self.machine.diagnostics.on_plugin_error = raised.append
        super().commit(items)
        if raised:
            raise raised[0]
        if self.log is not None:
            self.log.after_entry(self.machine)


class RandomUse:
    """An operator and three processes that use cron at random, mostly as the protocol intends."""

    def __init__(self, seed: int, replica: Harness, newest_level: int = 5) -> None:
        self.random, self.replica, self.newest_level = Random(seed), replica, newest_level
        self.operator = replica.open()
        self.processes = [replica.open() for _ in range(3)]
        self.waits: list[tuple[SessionOf, Reply[Any]]] = []
        self.has_failed: dict[tuple[str, datetime, int, int], bool] = {}  # by each process's part of a tick for all
        self.begun: dict[int, Any] = {}  # the runs that have begun, by token
        self.done: Counter[str] = Counter()
        # Few jobs meet each other's runs often, and each sequence favours other steps.
        self.jobs = self.random.sample(JOBS, self.random.choice((1, 2, 3, 5)))
        steps = {
            self.define: 6, self.manage: 8, self.register: 4, self.serve: 20, self.run: 20, self.listen: 8,
            self.withdraw: 3, self.end_session: 2, self.pass_time: 8, self.disturb: 2, self.report: 6,
        }  # fmt: skip
        self.steps, self.weights = list(steps), [one * self.random.uniform(0.3, 2) for one in steps.values()]

    @property
    def cron(self) -> Any:
        return self.replica.fsm(Cron)

    @property
    def is_new(self) -> bool:
        return self.replica.machine.state.level >= 4

    @property
    def has_batches(self) -> bool:
        return self.replica.machine.state.level >= 5

    def step(self) -> None:
        self.begun |= {token: run for token, run in self.cron.runs.items() if run.is_started}
        self.random.choices(self.steps, self.weights)[0]()
        for (job, at, order, _), has_failed in self.has_failed.items():
            tick = self.cron.ticks.get((job, at))
            assert not (has_failed and tick and (tick.order, tick.state) == (order, "OK")), "a failure was forgotten"

    def send(self, session: SessionOf, command: Command[Any]) -> Any:
        """Run ``command``, and return its answer, or None if it waits or is refused."""
        reply = session.run(command)
        if isinstance(command, WAITS):
            self.waits = [*self.waits[-5:], (session, reply)]
        with suppress(errors.Refused):
            value = reply.value if reply.is_done else None
            self.done[command.tag] += 1
            return value
        return None

    def define(self) -> None:
        choose, job = self.random.choice, self.random.choice(self.jobs)
        function = choose(FUNCTIONS) if self.is_new and choose((True, job not in FUNCTIONS)) else ""
        retries = choose((0, 1, 2))
        policy = m.Policy(
            choose(("any", "any", "leader", "red", "any" if function else "all", "any" if function else "all")),
            "at_least_once" if retries else choose(("at_least_once", "at_most_once")),
            choose(("latest", "all", "earliest", "skip")),
            choose((None, None, 3.0)),
            choose(("forbid", "allow", "allow", "queue_one", "replace")),
            retries,
            timeout=choose((None, None, 4.0)),
            jitter=choose((0.0, 4.5 if self.replica.machine.state.level >= 8 else 0.0, 1.5)),
        )
        if self.replica.machine.state.level >= 5 and self.random.random() < 0.4:
            once = read_spec(START + timedelta(seconds=self.random.randrange(60)))
            changes = tuple(self.random.sample(("spec", "function", "retries", "overlap", "run_on"), 3))
            self.send(self.operator, m.Update(job, changes, once, policy, m.Plan(function)))
        elif self.is_new and (function or choose((True, False))):
            plan = m.Plan(function, f'{{"version":{self.replica.machine.state.revision}}}')
            self.send(self.operator, m.Put(job, choose(SCHEDULES), policy, plan, choose((True, False))))
        else:
            self.send(self.operator, m.Declare(job, choose(SCHEDULES), policy))

    def manage(self) -> None:
        choose, job = self.random.choice, self.random.choice(self.jobs)
        commands = [m.Trigger(job), m.Trigger(job), m.Pause(job, True), m.Pause(job, False), m.Pause(job, False)]
        if self.replica.machine.state.level >= 8:
            commands.append(m.UpdateZones())
        delete = m.Delete(job, choose((True, False)), choose((True, False))) if self.is_new else m.Delete(job)
        if self.is_new and self.random.random() < 0.3:
            self.cancel(job)
        else:
            self.send(self.operator, choose([*commands, delete]))

    def cancel(self, job: str) -> None:
        self.replica.advance(0)  # a timer that is due would otherwise fire in the same entry
        unfinished = [at for table in (self.cron.pending, self.cron.live) for _, at in table.under(job)]
        chosen = self.random.choice([unfinished, *([at] for at in unfinished[:2])])
        at_us = None if chosen is unfinished else m.micros(chosen[0])
        assert (self.send(self.operator, m.Cancel(job, at_us)) or 0) == len(chosen)
        for at in chosen:
            tick = self.cron.ticks.get((job, at))
            assert tick is None or tick.reason in ("cancelled", "deleted")

    def register(self, session: SessionOf | None = None) -> None:
        random, is_first = self.random, session is not None
        session = session or random.choice(self.processes)
        functions = tuple(random.sample(FUNCTIONS, random.choice((2, 3, 3) if is_first else (0, 1, 2, 3))))
        adds = not is_first and self.replica.machine.state.level >= 3 and random.random() < 0.3
        limited = functions[: random.randrange(3)] if self.has_batches else ()
        limits = tuple(m.Limits(one, random.choice((1, 1, 2, None)), random.choice((None, 3.0))) for one in limited)
        self.send(session, m.Register(functions, Owner(0, random.choice(("red", "blue")), "host", 1), adds, limits))

    def serve(self) -> None:
        session = self.random.choice(self.processes)
        if session.id not in self.cron.runners:
            self.register(session)
        replica = self.random.choice(("leader", "leader", "follower")) if session.id % 2 else ""
        if self.has_batches and self.random.random() < 0.4:
            self.send(session, m.Take(self.random.randint(1, 3)))
        else:
            self.send(session, m.Serve(replica, bool(session.id % 3)))

    def report(self) -> None:
        """Report the results of recent runs, in any session. Some have ended, and some are being repeated."""
        tokens = sorted({*list(self.begun)[-3:], *(one.tick.token for one in self.cron.silences.values())})
        if not self.has_batches or not tokens:
            return
        token, error = self.random.choice(tokens), self.random.choice((None, "no"))
        run = self.begun[token]
        result = m.Result(run.job, run.at, token, error, duration_s=2.0, function=run.function)
        rejected = self.send(self.random.choice(self.processes), m.Report((result, result)))
        assert rejected, "a result counted twice"
        if len(rejected) == 1 and run.is_for_all:
            self.has_failed[run.job, run.at, run.order, run.session] = error is not None

    def run(self) -> None:
        if not self.cron.runs:
            return
        choose = self.random.choice
        token, run = choose(list(self.cron.runs.items()))
        session = next(one for one in self.processes if one.id == run.session)
        commands: list[Command[Any]] = [m.GiveBack(token), m.AwaitStop(token)]
        if run.is_started:
            commands += [m.Finish(token), m.Finish(token, "no"), m.Finish(token, "no")] * 2
        if self.is_new and run.is_started:
            commands += [m.Stopped(token), m.Supervise(token, choose((None, 6.0))), m.Begin(token)]
            commands += [m.Finish(token, "no", m.Output(1, "text"))]
        elif not run.is_started:
            commands += [m.Start(token), *[m.Begin(token) if self.is_new else m.Start(token)] * 6]
        if self.has_batches:
            commands += [m.Defer(token, ("leader",), choose((True, False)))] * (
                6 if run.order in self.cron.silences else 1
            )
        begun = self.send(session, command := choose(commands))
        if isinstance(command, m.Finish) and self.is_new and run.is_for_all:
            self.has_failed[run.job, run.at, run.order, run.session] = command.error is not None
        if isinstance(begun, m.Begun) and not run.is_started:
            row = self.cron.jobs.get(run.job) or self.cron.schedules[run.job]
            assert (begun.function, begun.args) == (row.plan.function or run.job, row.plan.args)
            is_by_hand = self.cron.ticks[run.job, run.at].reason == "triggered"
            assert is_by_hand or not self.cron.stands[run.job].is_paused

    def listen(self) -> None:
        if not self.is_new:
            return
        session = self.random.choice(self.processes)
        commands = [m.Subscribe(tuple(self.random.sample(FUNCTIONS, 2))), m.AwaitFailure(), m.AwaitFailure()]
        commands += [m.Reported(number) for _, number in self.cron.subscriptions.under(session.id) if number]
        self.send(session, self.random.choice([*commands, m.AwaitCancel(self.cron._cancelled_of(session.id)[1:])]))

    def withdraw(self) -> None:
        if self.waits:
            session, reply = self.waits.pop(self.random.randrange(len(self.waits)))
            session.withdraw(reply)

    def end_session(self) -> None:
        session = self.processes.pop(self.random.randrange(3))
        if self.random.random() < 0.7:
            session.learn()
        session.end()
        self.processes.append(self.replica.open())

    def pass_time(self) -> None:
        seconds = self.random.uniform(0, 3)
        self.replica.advance(seconds, wall_seconds=seconds + self.random.choice((0,) * 9 + (11,)))
        if self.replica.machine.state.level >= 8:
            self.replica.renew(*self.random.sample(self.processes, 1))
            if self.random.random() < 0.5:
                self.replica.advance(0, wall_seconds=9)  # an outage, in which cluster time stands still

    def disturb(self) -> None:
        level = self.replica.machine.state.level
        match self.random.choice(("snapshot", "clock", "evict", "level", "level")):
            case "snapshot":
                self.replica.restore()
            case "clock":
                self.replica.set_wall_back(self.random.uniform(1, 12))
            case "evict" if self.is_new:
                for command in self.replica.machine.plan_evictions(self.random.choice((300, 100_000)), 0):
                    self.replica.system(command)
            case "level" if level < self.newest_level:
                self.replica.raise_level(self.random.randint(level + 1, self.newest_level))

    def leave(self) -> None:
        """Delete all jobs, end all sessions, and let every timer fire."""
        for job in JOBS:
            self.send(self.operator, m.Delete(job))
        for session in self.processes:
            session.end()
        self.replica.advance(60)


def play(seed: int, steps: int = 250) -> Counter[str]:
    """Play one sequence, and return how often each command was accepted."""
    level = levels.NEWEST if seed % 4 == 3 else (6, 4, 5, 3, 6, 1)[seed % 6]
    newest_level = levels.NEWEST if seed % 4 >= 2 else 6
    replica = CheckedReplica(Cron, level=level)
    replica.log, use = CronLog(replica.machine), RandomUse(seed, replica, newest_level)
    with small_limits():
        for step in range(steps):
            try:
                use.step()
            except Exception as error:
                error.add_note(f"in step {step} of seed {seed}")
                raise
        use.leave()
    assert {name for name in Tables.__annotations__ if len(getattr(use.cron, name))} <= OUTLIVE_JOBS, seed
    return use.done


@pytest.mark.slow
@pytest.mark.parametrize(
    "seeds", [range(16), pytest.param(range(16, 200), marks=pytest.mark.soak)], ids=["few", "many"]
)
def test_random_commands_keep_the_rules_of_cron(seeds: range) -> None:
    done = sum(map(play, seeds), Counter[str]())
    commands = {kind.tag for kind in Cron.messages() if issubclass(kind, Command) and not kind.by_timer}
    assert commands == done.keys()
