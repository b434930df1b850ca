"""Declares and runs cron jobs on a replica without Raft, and reads their history."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any

from tauraft.types import JobInfo, Owner, TickRow
from tauraft_primitives.cron.messages import (
    Assigned,
    Declare,
    Finish,
    History,
    Policy,
    Register,
    Serve,
    Start,
)
from tauraft_primitives.cron.specs import read_spec
from tests.primitives.harness import WALL_START_NS, Harness, Reply, SessionOf

START = datetime(1970, 1, 1, tzinfo=UTC) + timedelta(microseconds=WALL_START_NS // 1_000)
LEADER = "leader"  # the peer id under which the harness proposes its entries


def done(reply: Reply[Any]) -> Any:
    """Return the command's result, or raise the error with which it was refused."""
    return reply.value


class Runner:
    """Simulates a process that has registered jobs and waits for their ticks."""

    def __init__(
        self, replica: Harness, *jobs: str, peer: str = LEADER, is_own: bool = False, label: str | None = None
    ) -> None:
        self.replica = replica
        self.session: SessionOf = replica.open()
        self.peer, self.is_own, self.label = peer, is_own, label
        self.register(*jobs)
        self.wait()

    def register(self, *jobs: str) -> None:
        done(
            self.session.run(
                Register(jobs, Owner(0, f"peer-of-{self.session.id}", "host", self.session.id, self.label))
            )
        )

    def wait(self) -> None:
        self.served: Reply[Assigned] = self.session.run(Serve(self.peer, self.is_own))

    @property
    def has_one(self) -> bool:
        return self.served.is_done

    def take(self, *, start: bool = True) -> Assigned:
        """Return the assigned tick, after waiting for the next one and, by default, starting this one."""
        assigned = self.served.value
        self.wait()
        if start:
            done(self.session.run(Start(assigned.token)))
        return assigned

    def finish(self, assigned: Assigned, error: str | None = None) -> None:
        done(self.session.run(Finish(assigned.token, error)))

    def run(self, error: str | None = None) -> Assigned:
        assigned = self.take()
        self.finish(assigned, error)
        return assigned


def declare(
    replica: Harness, spec: Any = "@every 10s", job: str = "job", timezone: str = "UTC", **policy: Any
) -> JobInfo:
    policy = {"run_on": "any", **policy}
    return replica.open().run(Declare(job, read_spec(spec, timezone), Policy(**policy))).value


def rows(replica: Harness, job: str = "job") -> list[TickRow]:
    """Return the job's history, oldest tick first."""
    return list(reversed(replica.query(History(job, 1_000))))


def states(replica: Harness, job: str = "job") -> list[str]:
    return [row.state if row.reason is None else f"{row.state} {row.reason}" for row in rows(replica, job)]


def offsets(replica: Harness, job: str = "job") -> list[float]:
    """Return the scheduled times of the job's ticks, in seconds after ``START``."""
    return [(row.scheduled_at - START).total_seconds() for row in rows(replica, job)]
