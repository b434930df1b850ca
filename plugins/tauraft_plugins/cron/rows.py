"""The row types of cron's tables, except ``Tick``, which clients can watch.

Names that end in ``_us`` are microseconds since 1970 on the cluster's wall clock.
"""

from __future__ import annotations

from datetime import datetime

from tauraft.records import dataclass
from tauraft.types import NOBODY, Owner
from tauraft_primitives.cron.messages import Policy, Schedule


@dataclass(frozen=True, slots=True)
class JobRow:
    """A job's declaration, which is rewritten only when it changes.

    ``who`` is the process that declared this version, and is recorded from cluster level 2 on.
    """

    schedule: Schedule
    policy: Policy
    version: int
    who: Owner = NOBODY


@dataclass(frozen=True, slots=True)
class Stand:
    """Records how far a cron job has progressed through its schedule.

    All scheduled times up to ``mark_us`` have been handled, that is, run or skipped. The other fields keep a tick from
    running twice after the clock is set back. The range (``since_us``, ``mark_us``] and the ranges in ``islands`` cover
    the times that must not run again. Times that were missed are outside these ranges, so they may still run.
    """

    mark_us: int
    since_us: int
    next_us: int | None = None
    is_paused: bool = False
    islands: tuple[tuple[int, int], ...] = ()


@dataclass(frozen=True, slots=True)
class Runner:
    """A process that has registered to run jobs.

    ``replica`` is the node that the process uses, and ``is_own`` says whether that node runs inside the process.

    A *crew* is a group of runners that share a list of jobs. A process that registered its jobs in several steps
    belongs to several crews, whose lists do not overlap. ``earlier`` has the crews of the earlier steps, longest list
    first.
    """

    owner: Owner
    crew: int
    replica: str = ""
    is_own: bool = False
    earlier: tuple[int, ...] = ()

    @property
    def crews(self) -> tuple[int, ...]:
        return (*self.earlier, self.crew)


@dataclass(frozen=True, slots=True)
class Run:
    """One attempt by one process to run a tick.

    ``sequence`` identifies the ``Serve`` command that received the tick. ``failures`` counts the tick's earlier
    failures in this process.
    """

    job: str
    at: datetime
    order: int
    session: int
    sequence: int
    is_for_all: bool
    failures: int = 0
    is_started: bool = False


@dataclass(frozen=True, slots=True)
class Owed:
    """A tick of a ``run_on="all"`` job that one particular process still has to run."""

    job: str
    at: datetime
    failures: int = 0
