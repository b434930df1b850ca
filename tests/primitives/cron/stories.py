"""Helpers for the tests of the cron commands that cluster level 4 added."""

from __future__ import annotations

from tauraft_plugins.cron.fsm import Cron
from tauraft_primitives.cron.messages import (
    AwaitFailure,
    Begin,
    FindJobs,
    Plan,
    Policy,
    Put,
    Reported,
    Subscribe,
    micros,
)
from tauraft_primitives.cron.specs import read_spec
from tests.primitives.cron.jobs import done


def put(replica, job, spec="@every 10s", *, function="f", args="", timezone="UTC", start=None, end=None, **policy):
    run_now = policy.pop("run_now", False)
    plan = Plan(function, args, *(None if at is None else micros(at) for at in (start, end)))
    session = replica.open()
    command = Put(job, read_spec(spec, timezone), Policy(**{"run_on": "any", **policy}), plan, run_now)
    info = session.run(command).value
    session.end()
    return info


def begin(runner):
    """Start the tick that ``runner`` was assigned, and return the assignment with the answer to ``Begin``."""
    assigned = runner.take(start=False)
    return assigned, done(runner.session.run(Begin(assigned.token)))


def found(replica, job="job"):
    return replica.query(FindJobs(job, limit=1))[0].job


class Listener:
    """Simulates a process that has a callback for some functions."""

    def __init__(self, replica, *functions):
        self.session = replica.open()
        done(self.session.run(Subscribe(functions)))
        self.heard = self.session.run(AwaitFailure())

    def take(self):
        failure = self.heard.value
        self.heard = self.session.run(AwaitFailure())
        return failure

    def report_all(self):
        rows = []
        while self.heard.is_done:
            failure = self.take()
            done(self.session.run(Reported(failure.id)))
            rows.append(failure.row)
        return rows


def delay_timers(monkeypatch, seconds):
    """Make each job's timer fire ``seconds[job]`` late, as it does behind many other timers."""
    set_timer = Cron._set_timer

    def set_late_timer(fsm, job, due_us, context):
        set_timer(fsm, job, due_us + int(seconds[job] * 1e6), context)

    monkeypatch.setattr(Cron, "_set_timer", set_late_timer)
