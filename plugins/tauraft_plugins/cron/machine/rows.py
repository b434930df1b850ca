"""The row types of cron's tables.

The row type ``Tick`` is defined in ``tauraft_primitives.cron.messages`` instead, because clients need it too.

Names that end in ``_us`` are microseconds since 1970 on the cluster's wall clock.
"""

from __future__ import annotations

from datetime import datetime
from typing import Literal

from tauraft.records import dataclass
from tauraft.types import NOBODY, Owner
from tauraft_primitives.cron.messages import NO_PLAN, Output, Plan, Policy, Schedule, Tick


@dataclass(frozen=True, slots=True)
class JobRow:
    """A job's schedule and policy. Declaring the job again with the same values does not rewrite this row.

    ``who`` is the process that declared this version. It is ``NOBODY`` if the cluster's feature level
    (``Context.level``) was below 2 at the time. ``revision`` says when the row was last changed, and is 0 below level 4.

    If ``plan`` names a function, ``schedule`` lacks the rules of its time zone, which are in the table ``zones``.
    """

    schedule: Schedule
    policy: Policy
    version: int
    who: Owner = NOBODY
    plan: Plan = NO_PLAN
    revision: int = 0


@dataclass(frozen=True, slots=True)
class ZoneRow:
    """The newest known rules of a time zone, in TZif format, and the tzdata release that they come from."""

    rules: bytes
    version: str


@dataclass(frozen=True, slots=True)
class Health:
    """How a job's runs have ended. Unlike the history, this row is never evicted.

    ``problem`` describes the last bad outcome since the last success, and is empty if there was none. ``failures``
    counts those outcomes, except for failed attempts that were retried. ``total`` counts all bad outcomes.
    """

    succeeded: datetime | None = None
    failures: int = 0
    problem: str = ""
    total: int = 0


@dataclass(frozen=True, slots=True)
class FunctionRow:
    """The number of schedules of a named function, the last success of any of them, and all their bad outcomes."""

    schedules: int = 0
    succeeded: datetime | None = None
    total: int = 0


@dataclass(frozen=True, slots=True)
class Notice:
    """A bad outcome that has not reached its callback yet.

    ``session`` is the process that is calling the callback, or 0, and ``sequence`` identifies the ``AwaitFailure``
    with which it asked. ``losses`` counts the processes that died during the call.
    """

    function: str
    job: str
    at: datetime
    tick: Tick
    output: Output | None = None
    session: int = 0
    sequence: int = 0
    losses: int = 0
    args: str = ""


@dataclass(frozen=True, slots=True)
class Stand:
    """Records how far a cron job has progressed through its schedule.

    The job continues with the first scheduled time after ``mark_us``.

    If the clock is set back, ``mark_us`` moves back too, and some scheduled times come round again. So that they do not
    run twice, the job remembers the time ranges that it has already handled. The current range is (``since_us``,
    ``mark_us``], and ``islands`` lists the others.

    A time that was skipped for being too late is left out of these ranges, so it can still run if the clock is set
    back.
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

    The runner's jobs are stored in one or more lists, so that adding a job need not rewrite one long list. ``crew`` is
    the id of the newest list, and ``earlier`` has the ids of the older ones, longest first. Runners with an identical
    list share one stored copy.

    ``is_old`` is set from level 4 on, when the process turns out to run a release that has no stored schedules.
    """

    owner: Owner
    crew: int
    replica: str = ""
    is_own: bool = False
    earlier: tuple[int, ...] = ()
    is_old: bool = False

    @property
    def crews(self) -> tuple[int, ...]:
        return (*self.earlier, self.crew)


@dataclass(frozen=True, slots=True)
class Run:
    """One attempt by one process to run ``job`` for the scheduled time ``at``.

    ``sequence`` identifies the ``Serve`` or ``Take`` with which the process asked for work. ``failures`` counts the
    process's earlier failed attempts for the same scheduled time. ``function`` is empty below cluster level 4.
    ``has_child`` is set by ``Supervise``. ``may_be_stopped`` is what ``Assigned`` told the process, from level 4 on.
    """

    job: str
    at: datetime
    order: int
    session: int
    sequence: int
    is_for_all: bool
    failures: int = 0
    is_started: bool = False
    function: str = ""
    has_child: bool = False
    may_be_stopped: bool = False


@dataclass(frozen=True, slots=True)
class Silence:
    """The latest attempt of an unfinished tick that ended without a result, at the cluster time ``since_ns``.

    - ``tick``: The tick as it was during that attempt.
    - ``node``: The node that ran inside the attempt's process, or "".
    - ``state``: A result is "awaited" after a lost session, but not if it is "overdue" or the tick has been "repeated".
    - ``duration_s``: How long an attempt took whose result came too late. Later attempts get that much more time.
    - ``problem``: Why the repeat was last deferred, or "".
    """

    run: Run
    tick: Tick
    node: str
    since_ns: int
    state: Literal["awaited", "overdue", "repeated"]
    duration_s: float = 0.0
    problem: str = ""


@dataclass(frozen=True, slots=True)
class Origin:
    """The function and arguments of a live tick whose job has since been deleted or given another function."""

    function: str
    is_deleted: bool
    args: str = ""


@dataclass(frozen=True, slots=True)
class Owed:
    """A tick of a ``run_on="all"`` job that one particular process still has to run."""

    job: str
    at: datetime
    failures: int = 0
