"""Logs the failures of cron runs and their callbacks, so that a long failure leaves a readable log.

Failures are of one *kind* if they have the same function and type of error, and their tracebacks pass the same lines.
The first of a kind is logged with its traceback, and so is one every ``TRACEBACK_EVERY_S``. The next few are logged
briefly, and then one every ``BRIEF_EVERY_S``. The others are logged only at the level DEBUG, and counted in a summary.

A brief record differs from a whole one only in the text of its traceback. It keeps its level, message and ``exc_info``,
so an error tracker files it under the same issue, and sees that the failure goes on. A summary is only a warning, so
that the tracker opens no second issue for it.
"""

from __future__ import annotations

import logging
import re
import threading  # noqa: TID251 - each run of a sync cluster object has its own thread
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Final, Protocol

from tauraft import errors
from tauraft.handle import Tenure, in_words
from tauraft_primitives.cron.tracebacks import places_in, whole_traceback_of

logger: Final = logging.getLogger("tauraft.cron")  # noqa: TID251 - never used on the engine's thread
_child_logger: Final = logging.getLogger("tauraft.supervisor")  # noqa: TID251 - where ``Supervisor`` logs tracebacks
TRACEBACK_EVERY_S: Final = 1_800.0
BRIEF_EVERY_S: Final = 50.0  # under a minute, so that every failure of a job that runs each minute is logged
BRIEF_AT_FIRST: Final = 5  # enough for the retries of one run
MAX_KINDS: Final = 2_000  # twice the functions that a process may have; the kind that was seen longest ago is forgotten
MAX_NAMED_JOBS: Final = 10
MAX_ERROR_CHARACTERS: Final = 300


class _Clock(Protocol):
    """The methods of a ``Holder`` that measure time. They follow the simulated time of the test kit."""

    def now(self) -> float: ...

    def tenure(self, *, ttl: float | None, started: float, renewal: None) -> Tenure: ...


class _Detail(Enum):
    WHOLE = auto()
    BRIEF = auto()
    COUNTED = auto()


@dataclass(slots=True)
class _Kind:
    """When the last whole record and the last record of one kind were logged."""

    whole_at: float
    logged_at: float
    repeats: int = 0  # since the last whole record


@dataclass(slots=True)
class _Summary:
    """The failures of one kind that have only been counted. It keeps no exception, and so no function's variables."""

    subject: str
    count: int = 0
    error: str = ""
    jobs: dict[str, None] = field(default_factory=dict)

    def add(self, job: str, error: str) -> None:
        self.count, self.error = self.count + 1, error
        if len(self.jobs) <= MAX_NAMED_JOBS:
            self.jobs[job] = None

    def log(self) -> None:
        names = [repr(job) for job in self.jobs][:MAX_NAMED_JOBS]
        jobs = ", ".join(names) + (" and others" if len(self.jobs) > MAX_NAMED_JOBS else "")
        times = "once more" if self.count == 1 else f"{self.count:,} more times"
        logger.warning("%s failed %s in the last minute, for %s: %s", self.subject, times, jobs, self.error)


class FailureLog:
    """The failures of one cluster object. Any thread may log one.

    In each method, ``subject`` names the function that has failed, and ``job`` the job for which it was called.
    """

    def __init__(self, clock: _Clock) -> None:
        self._clock = clock
        self._lock = threading.RLock()  # reentrant, because a signal handler may close the cluster object
        self._kinds: dict[int, _Kind] = {}  # by a hash of the kind, the most recent last
        self._summaries: dict[int, _Summary] = {}
        self._timer: Tenure | None = None  # it expires when the summaries are due

    def raised(self, subject: str, job: str, error: BaseException, message: str, *args: object) -> None:
        """Log an exception as an error."""
        text = in_words(error)
        detail = self._note(subject, job, text, whole_traceback_of(error))
        level = _level(detail, logging.ERROR)
        if logger.isEnabledFor(level):
            file, line, function, _ = logger.findCaller(stacklevel=2)
            exc_info = type(error), error, error.__traceback__
            record = logger.makeRecord(logger.name, level, file, line, message, args, exc_info, function)
            if detail is not _Detail.WHOLE:
                record.exc_text = _without_traceback(text)  # a formatter prints this instead of formatting ``exc_info``
            logger.handle(record)

    def raised_in_child(self, subject: str, job: str, error: str, trace: str) -> None:
        """Log the exception of a child process, which arrives as text."""
        detail = self._note(subject, job, error, trace)
        text = trace if detail is _Detail.WHOLE else _without_traceback(error)
        message = "%s raised an exception in its child process\n%s"
        _child_logger.log(_level(detail, logging.ERROR), message, f"job {job!r}", text)
        logger.log(_level(detail, logging.WARNING), "job %r failed: %s", job, error)

    def failed(self, subject: str, job: str, error: str, level: int, message: str, *args: object) -> None:
        """Log a failure that has no traceback, such as a timeout."""
        logger.log(_level(self._note(subject, job, error, ""), level), message, *args, stacklevel=2)

    def summarize(self) -> None:
        """Log how many failures have only been counted. A timer calls this, and so must a close."""
        if (timer := self._timer) is None or not timer.state.is_own:
            return  # a forked child leaves the summaries to its parent
        with self._lock:
            summaries, self._summaries = self._summaries, {}
            timer, self._timer = self._timer or timer, None
        timer.end()
        for summary in summaries.values():
            summary.log()

    def _note(self, subject: str, job: str, error: str, trace: str) -> _Detail:
        """Record a failure, and decide how to log it. One that no summary could report is never just counted."""
        key = hash((subject, re.split("[:\n]", error, maxsplit=1)[0], places_in(trace)))
        try:
            now = self._clock.now()
        except errors.Shutdown:
            return _Detail.WHOLE
        with self._lock:
            kind = self._kinds.pop(key, None)
            if kind is None or now - kind.whole_at >= TRACEBACK_EVERY_S:
                self._kinds[key] = _Kind(now, now)
                if len(self._kinds) > MAX_KINDS:
                    del self._kinds[next(iter(self._kinds))]
                return _Detail.WHOLE
            self._kinds[key] = kind
            kind.repeats += 1
            is_due = kind.repeats <= BRIEF_AT_FIRST or now - kind.logged_at >= BRIEF_EVERY_S
            if is_due or len(self._summaries) >= MAX_KINDS or not self._start_timer(now):
                kind.logged_at = now
                return _Detail.BRIEF
            self._summaries.setdefault(key, _Summary(subject)).add(job, _first_line(error))
            return _Detail.COUNTED

    def _start_timer(self, now: float) -> bool:
        """Make sure that ``summarize`` is called soon. Return False if there is no session, which a timer needs."""
        if self._timer is None or self._timer.state.is_set:  # no thread may have been available for its callback
            try:
                timer = self._clock.tenure(ttl=BRIEF_EVERY_S, started=now, renewal=None)
            except errors.SessionLost, errors.Shutdown:
                return False
            self._timer = timer
            timer.state.add_callback(self.summarize)
        return True


def _level(detail: _Detail, usual: int) -> int:
    return logging.DEBUG if detail is _Detail.COUNTED else usual


def _first_line(error: str) -> str:
    return error.partition("\n")[0][:MAX_ERROR_CHARACTERS]


def _without_traceback(error: str) -> str:
    return f"{_first_line(error)} (the same traceback was logged earlier)"
