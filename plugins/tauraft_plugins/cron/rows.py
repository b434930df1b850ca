"""The row types of cron's tables.

The row type ``Tick`` is defined in ``tauraft_primitives.cron.messages`` instead, because clients need it too.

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

    The job has run or skipped every scheduled time up to ``mark_us``, and continues from there.

    If the clock is set back, ``mark_us`` moves back too, and some scheduled times come round again. To avoid running
    them twice, the job remembers which periods it has covered: the current period is (``since_us``, ``mark_us``], and
    ``islands`` lists the others. A time that was skipped for being too late belongs to no period, so it gets another
    chance to run.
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

    A *crew* is a group of runners that share a list of jobs. A process that registers all its jobs at once is in one
    crew, whose id is ``crew``. If it adds jobs later, the added jobs may form a separate list, so the process is in
    several crews. ``crew`` is then the newest, and ``earlier`` has the others, longest list first.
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
