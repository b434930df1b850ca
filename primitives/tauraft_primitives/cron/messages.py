"""The commands, queries and watchable rows of cron. Job names are 1 to 512 bytes of UTF-8.

A ``Schedule`` is a spec that the client has already parsed (``specs.py``), and it includes the rules of its time zone.
Replicas never parse a spec or look up a zone, so they agree even if they have different versions of the parser or of
the time zone database (docs/internals/queues-and-cron.md).

A process lists the jobs that it can run (``Register``) and waits for a *tick*, which is one scheduled run (``Serve``).
It sends ``Start`` and waits for the answer before it calls the function, and then reports the outcome with ``Finish``.
A run is identified by its token. Only timers send ``Due``, ``Again``, ``Overdue`` and ``GraceEnds``.

Times are microseconds since 1970 on the cluster's wall clock.
"""

from __future__ import annotations

import dataclasses
from dataclasses import field
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Annotated, ClassVar, Final, Literal, TypeAlias

from tauraft.errors import InvalidArgument, InvalidSpec, TooLarge
from tauraft.fsm import Command, Query, TableName
from tauraft.fsm.checks import Checked, Name, Seconds, check_count, check_name, check_seconds, check_text, one_of
from tauraft.records import dataclass
from tauraft.types import NOBODY, Owner

# How a job runs: see ``cluster.cron``.
Misfire: TypeAlias = Literal["latest", "all", "earliest", "skip"]
Overlap: TypeAlias = Literal["forbid", "allow", "queue_one", "replace"]
Delivery: TypeAlias = Literal["at_least_once", "at_most_once"]
Gap: TypeAlias = Literal["run_after", "skip"]
Repeat: TypeAlias = Literal["first", "both"]
TickState: TypeAlias = Literal["FIRED", "RUNNING", "OK", "FAILED", "LOST", "SKIPPED"]

CRON: Final = "tauraft.cron"
MAX_JOBS: Final = 1_000  # per process
MAX_ZONE_BYTES: Final = 64 << 10
MAX_ERROR_BYTES: Final = 4 << 10
MAX_PAGE: Final = 1_000
MAX_RETRIES: Final = 1_000
SECOND_US: Final = 1_000_000
MIN_EVERY_US: Final = SECOND_US
LAST_MOMENT_US: Final = 253_370_764_800 * SECOND_US  # the year 9999
FIRST_MOMENT: Final = datetime(1970, 1, 1, tzinfo=UTC)
LAST_MOMENT: Final = FIRST_MOMENT + timedelta(microseconds=LAST_MOMENT_US + SECOND_US)
# The shortest allowed timeout. A runner treats its run as expired a little before the cluster does: 0.1 s earlier, or
# 3 % earlier for a long timeout.
MIN_TIMEOUT_S: Final = 0.2
LAST: Final = -1  # as a day, the last day of the month; for a weekday, its last occurrence in the month
LAST_WEEKDAY: Final = -2


Job: TypeAlias = Annotated[str, check_name, "name"]
Page: TypeAlias = Annotated[int, partial(check_count, most=MAX_PAGE)]


@dataclasses.dataclass(frozen=True, slots=True)
class TickRow:
    """The record of one scheduled run of a job, and its outcome.

    The states OK, FAILED, LOST and SKIPPED are final, and ``reason`` says why the run ended in that state. ``token`` is
    the fencing token of the latest attempt, or 0 if there was none. One SKIPPED row can cover many consecutive runs,
    and ``until`` is then the time of the last one.

    A run is LOST in these cases:

    - A later run replaced it.
    - Ten of its attempts were interrupted by the death of a process. With ``at_most_once``, one is enough.
    - It needed another attempt, but its job had been deleted.

    If a process dies before it starts the job's function, another process gets the run, and no attempt is counted.

    The ``reason`` of a SKIPPED run is ``misfire``, ``overlap``, ``paused`` or ``deleted``. ``error`` describes the
    exception of the last attempt.
    """

    job: str
    scheduled_at: datetime
    state: TickState
    runner: Owner | None
    token: int
    attempts: int
    started: datetime | None
    finished: datetime | None
    error: str | None
    reason: str | None
    until: datetime | None = None


@dataclasses.dataclass(frozen=True, slots=True)
class JobInfo:
    """The state of a cron job.

    ``spec`` is the schedule as it was written. ``next_at`` is the next due time without jitter, or None if the job is
    paused or will not run again. ``version`` starts at 1 and increases whenever the schedule or the options change.
    """

    name: str
    spec: str | None
    timezone: str
    paused: bool
    next_at: datetime | None
    version: int


@dataclass(frozen=True, slots=True)
class Calendar:
    """A parsed cron expression, with the matching values of each field in ascending order.

    ``days`` are days of the month, and may include ``LAST`` and ``LAST_WEEKDAY``. Each item of ``weekdays`` is a pair
    (weekday, occurrence). The weekday is 0 (Sunday) to 6. The occurrence selects the 1st to 5th or the ``LAST`` such
    day of the month, and 0 selects all of them. If ``needs_both`` is set, a date must match both ``days`` and
    ``weekdays``, and otherwise either is enough.

    ``is_fixed`` means that the job runs at fixed times of day, because neither the minute nor the hour field begins
    with ``*``. The daylight saving options ``gap`` and ``repeat`` apply only to such jobs.
    """

    seconds: tuple[int, ...]
    minutes: tuple[int, ...]
    hours: tuple[int, ...]
    days: tuple[int, ...]
    months: tuple[int, ...]
    weekdays: tuple[tuple[int, int], ...]
    needs_both: bool
    is_fixed: bool

    def __post_init__(self) -> None:
        for name, low, high in _FIELDS:
            values = getattr(self, name)
            if not values or list(values) != sorted(set(values)) or values[0] < low or values[-1] > high:
                raise InvalidSpec(
                    f"{name} must be numbers from {low} to {high}, in ascending order", option="spec", field=name
                )
        for weekday, which in self.weekdays:
            if not 0 <= weekday <= 6 or not LAST <= which <= 5:
                raise InvalidSpec("a weekday must be from 0 (Sunday) to 6", option="spec", field="day-of-week")
        if not self.weekdays or len(self.weekdays) > 49:
            raise InvalidSpec(
                f"the day-of-week field of a cron schedule must have 1 to 49 entries, got {len(self.weekdays)}",
                option="spec",
                field="day-of-week",
            )


_FIELDS: Final = (
    ("seconds", 0, 59),
    ("minutes", 0, 59),
    ("hours", 0, 23),
    ("days", LAST_WEEKDAY, 31),
    ("months", 1, 12),
)


@dataclass(frozen=True, slots=True)
class Schedule:
    """A job's parsed schedule.

    Exactly one of three fields is set: ``calendar`` for a cron expression, ``every_us`` for an interval (due at each
    multiple of the interval since 1970), or ``at_us`` for a single run. ``text`` is the original spec. ``zone`` holds
    the rules of ``timezone`` in TZif format, from tzdata release ``zone_version``, and is empty for UTC.
    """

    text: str
    calendar: Calendar | None = None
    every_us: int = 0
    at_us: int | None = None
    timezone: str = "UTC"
    zone: bytes = b""
    zone_version: str = ""

    def __post_init__(self) -> None:
        check_name(self.text, "spec")
        check_name(self.timezone, "timezone")
        if (self.calendar is not None) + (self.every_us != 0) + (self.at_us is not None) != 1:
            raise InvalidSpec(
                "a schedule must be exactly one of: a cron expression, an interval, a datetime",
                option="spec",
                field="spec",
            )
        if self.every_us and not MIN_EVERY_US <= self.every_us <= LAST_MOMENT_US:
            raise InvalidSpec(
                f"the interval must be at least 1 s and less than 8,000 years, got {self.every_us / SECOND_US:g} s; "
                "nothing was sent",
                option="spec",
                field="every",
            )
        if self.at_us is not None and not 0 <= self.at_us <= LAST_MOMENT_US:
            raise InvalidSpec(
                "the scheduled time must be in the years 1970 to 9999; nothing was sent", option="spec", field="spec"
            )
        if len(self.zone) > MAX_ZONE_BYTES:
            raise TooLarge("the rules of a time zone have at most 64 KiB; nothing was sent", option="timezone")
        if self.zone and self.zone[:4] != b"TZif":
            raise InvalidSpec(
                "the time zone's rules must be in TZif format; nothing was sent", option="timezone", field="timezone"
            )
        if len(self.zone_version) > 32:
            raise TooLarge("zone_version has at most 32 characters; nothing was sent", option="timezone")


@dataclass(frozen=True, slots=True)
class Policy(Checked):
    """The options that control how a job runs. ``cluster.cron`` documents each of them."""

    run_on: Name = "leader"
    delivery: Annotated[Delivery, one_of(Delivery)] = "at_least_once"
    misfire: Annotated[Misfire, one_of(Misfire)] = "latest"
    grace: Seconds | None = None
    overlap: Annotated[Overlap, one_of(Overlap)] = "forbid"
    retries: Annotated[int, partial(check_count, most=MAX_RETRIES, least=0)] = 0
    backoff: Seconds = 1.0
    timeout: Annotated[float, partial(check_seconds, least=MIN_TIMEOUT_S)] | None = None
    jitter: Seconds = 0.0
    gap: Annotated[Gap, one_of(Gap)] = "run_after"
    repeat: Annotated[Repeat, one_of(Repeat)] = "first"

    def __post_init__(self) -> None:
        Checked.__post_init__(self)
        if self.delivery == "at_most_once" and self.retries:
            raise InvalidArgument(
                "retries cannot be used with delivery='at_most_once', which never runs a tick twice; remove one of them",
                option="retries",
            )


@dataclass(frozen=True, slots=True)
class Tick:
    """The stored record of one scheduled run of a job, which can take several attempts.

    - ``order``: The revision at which this record was created.
    - ``token``, ``runner``, ``started``: The details of the latest attempt.
    - ``failures``, ``losses``: How many attempts failed, and how many were lost.
    - ``open_runs``: How many attempts have not ended yet.
    - ``until``: The last scheduled time covered, if this record stands for a whole series of skipped runs.

    The record's key is the job and the scheduled time.
    """

    state: TickState
    order: int
    token: int = 0
    attempts: int = 0
    runner: Owner | None = None
    started: datetime | None = None
    finished: datetime | None = None
    error: str | None = None
    reason: str | None = None
    until: datetime | None = None
    failures: int = 0
    losses: int = 0
    open_runs: int = 0


# (job, scheduled_at)
TICKS: Final[TableName[tuple[str, datetime], Tick]] = TableName(CRON, "ticks", tuple[str, datetime], Tick)


def ticks_of(job: str) -> dict[str, tuple[str, datetime]]:
    """Return the ``low`` and ``high`` arguments that limit a watch on ``TICKS`` to one job."""
    return {"low": (job, FIRST_MOMENT), "high": (job, LAST_MOMENT)}


def as_row(job: str, at: datetime, tick: Tick) -> TickRow:
    return TickRow(
        job, at, tick.state, tick.runner, tick.token, tick.attempts, tick.started, tick.finished, tick.error, tick.reason,
        tick.until,
    )  # fmt: skip


@dataclass(frozen=True, slots=True)
class Assigned:
    """A scheduled run that the cluster has assigned to this process.

    ``timeout`` is in seconds, counted from ``Start``. ``may_be_stopped`` means that a newer run can replace this one,
    so the runner should send ``AwaitStop``.
    """

    job: str
    scheduled_at: datetime
    token: int
    attempt: int
    timeout: float | None
    may_be_stopped: bool


@dataclass(frozen=True, slots=True)
class Declare(Checked, Command[JobInfo], fsm=CRON, declares=True):
    """Create or update a job. Idempotent: only a different schedule or policy creates a new version."""

    job: Job
    schedule: Schedule
    policy: Policy = field(default_factory=Policy)


@dataclass(frozen=True, slots=True)
class Register(Command[None], fsm=CRON, declares=True):
    """Set the list of jobs that this session's process can run, replacing any earlier list.

    With ``adds``, extend the list instead. Extending raises ``InvalidCommand`` if the session has no list, or if the
    cluster is below level 3.
    """

    jobs: tuple[str, ...]
    who: Owner = NOBODY
    adds: bool = field(default=False, metadata={"tauraft_level": 3})

    def __post_init__(self) -> None:
        check_count(len(self.jobs), "jobs", MAX_JOBS, 0)
        for job in self.jobs:
            check_name(job)


@dataclass(frozen=True, slots=True)
class Serve(Command[Assigned], fsm=CRON, declares=True, takes_work=True):
    """Wait until the calling process is assigned a run of one of the jobs that it has registered.

    The fields tell the scheduler where the caller is, for jobs that must run on a particular node:

    - ``replica``: The peer id of the caller's node, or "" for a remote client.
    - ``is_own``: Whether that node runs inside the calling process. If several processes share the node, the scheduler
      prefers this one.
    """

    waits: ClassVar[bool] = True
    replica: str = ""
    is_own: bool = False


@dataclass(frozen=True, slots=True)
class Start(Command[None], fsm=CRON):
    """Report that a run is starting. The runner must not call the function unless this command succeeds.

    Raises ``NotHolder`` if the run has ended or belongs to another session.
    """

    token: int


@dataclass(frozen=True, slots=True)
class Finish(Checked, Command[None], fsm=CRON):
    """Report that a run has ended, with its ``error`` if it failed.

    Raises ``NotHolder`` if the run no longer belongs to this session.
    """

    token: int
    error: Annotated[str, partial(check_text, most=MAX_ERROR_BYTES)] | None = None


@dataclass(frozen=True, slots=True)
class GiveBack(Command[None], fsm=CRON):
    """Hand back an assigned run whose function was never called, so that it can be assigned again."""

    token: int


@dataclass(frozen=True, slots=True)
class AwaitStop(Command[None], fsm=CRON):
    """Wait until the run with this token has ended or has been taken from its runner."""

    token: int


@dataclass(frozen=True, slots=True)
class Pause(Checked, Command[None], fsm=CRON):
    """Pause or resume a job. Runs that fall due during a pause are skipped for good."""

    job: Job
    paused: bool


@dataclass(frozen=True, slots=True)
class Trigger(Checked, Command[TickRow], fsm=CRON):
    """Schedule one extra run of a job now."""

    job: Job


@dataclass(frozen=True, slots=True)
class Delete(Checked, Command[bool], fsm=CRON):
    """Delete a job, and return whether it existed. A run in progress continues.

    ``with_history`` also deletes the records of the job's finished runs, even if the job itself was deleted earlier.
    """

    job: Job
    with_history: bool = field(default=False, metadata={"tauraft_level": 4})


@dataclass(frozen=True, slots=True)
class GetJob(Checked, Query[JobInfo | None], fsm=CRON):
    job: Job


@dataclass(frozen=True, slots=True)
class ListJobs(Checked, Query[tuple[JobInfo, ...]], fsm=CRON):
    """Return up to ``limit`` jobs whose names sort after ``after``, in order."""

    after: str = ""
    limit: Page = 500


@dataclass(frozen=True, slots=True)
class NextTicks(Checked, Query[tuple[datetime, ...]], fsm=CRON):
    """Return the next ``n`` times at which a job is due under its current schedule, without jitter."""

    job: Job
    n: Page = 1


@dataclass(frozen=True, slots=True)
class History(Checked, Query[tuple[TickRow, ...]], fsm=CRON):
    """Return a job's last ``n`` runs, newest first, even if the job was deleted.

    ``before_us`` limits the result to runs scheduled before that time.
    """

    job: Job
    n: Page = 100
    before_us: Annotated[int, partial(check_count, most=LAST_MOMENT_US, least=0), "before"] | None = None


@dataclass(frozen=True, slots=True)
class Due(Command[None], fsm=CRON, by_timer=True):
    """Create the runs of a cron job that have become due. Sent by a timer."""

    job: str


@dataclass(frozen=True, slots=True)
class Again(Command[None], fsm=CRON, by_timer=True):
    """Retry a failed run after its backoff. ``session`` is the session that must run it, or 0 for any."""

    job: str
    at_us: int
    order: int
    session: int
    failures: int


@dataclass(frozen=True, slots=True)
class Overdue(Command[None], fsm=CRON, by_timer=True):
    """Fail the run with this token because it has timed out. Sent by a timer."""

    token: int


@dataclass(frozen=True, slots=True)
class GraceEnds(Command[None], fsm=CRON, by_timer=True):
    """Skip a tick that has not started within its grace period. Sent by a timer."""

    job: str
    at_us: int
    order: int
