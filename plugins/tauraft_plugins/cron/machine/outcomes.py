"""Records how ticks end: in the history, in each job's health, in the log, and as notices for callbacks.

An outcome is *bad* if a run fails, times out, is cut off or is skipped. A tick that is skipped because an operator
paused, deleted or cancelled it is not a bad outcome.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime
from itertools import islice
from typing import Final

from tauraft.fsm import Context
from tauraft_plugins.cron.machine.notices import Notices
from tauraft_plugins.cron.machine.tables import (
    END,
    TRACKS_OUTCOMES,
    Health,
    JobRow,
    Key,
    Notice,
    args_to_keep,
    function_of,
    wall_of,
)
from tauraft_plugins.cron.places import label_of
from tauraft_primitives.cron.messages import Tick

MAX_JOB_LEDGER: Final = 1_000  # finished ticks kept per job
MAX_LEDGER: Final = 50_000  # finished ticks kept in total
MAX_MEASURED: Final = 20  # how many of a job's latest ticks stand in for a missing row of ``health``
MAX_LOGGED_CHARS: Final = 300
CANCELLED: Final = "cancelled"
TIMED_OUT: Final = "TimeoutError: it ran longer than"
_DELIBERATE: Final = ("paused", "deleted", CANCELLED)
_UNTRIED: Final = Health()
_WHY_SKIPPED: Final = {
    "overlap": "an earlier run had not finished",
    "misfire": "it could not start in time",
    "bounds": "the job has no scheduled time between its start and its end",
}
OVERLAPS: Final = f"a run was skipped, because {_WHY_SKIPPED['overlap']}"  # the ``Health.problem`` after such a skip


class Outcomes(Notices):
    def _record(self, key: Key, tick: Tick, context: Context, *, logs: bool = True) -> None:
        """Store a tick that has just ended, and report its outcome. With ``logs=False``, the caller logs it."""
        self.ticks[key] = tick
        self._withdraw_no_process_notice(tick)
        if tick.state == "OK":
            self._note_success(key[0], tick, context)
        elif problem := _problem_of(tick):
            self._note_problem(key, tick, problem, context, logs=logs)
        self.origins.pop(tick.order, None)
        self._add_to_history(key, tick)

    def _row_of(self, job: str, tick: Tick) -> JobRow | None:
        """Return the job that fired ``tick``, or None if it was deleted, even if another job has taken its name."""
        origin = self.origins.get(tick.order)
        return None if origin is not None and origin.is_deleted else self._row(job)

    def _note_success(self, job: str, tick: Tick, context: Context) -> None:
        row = self._row_of(job, tick)
        if row is None or context.level < TRACKS_OUTCOMES:
            return
        now = wall_of(context)
        self._set_health(job, row, Health(now, total=self.health.get(job, _UNTRIED).total))
        if function := row.plan.function:
            self.functions[function] = replace(self.functions[function], succeeded=now)

    def _note_problem(
        self, key: Key, tick: Tick, problem: str, context: Context, *, is_retried: bool = False, logs: bool = True
    ) -> None:
        """Report a bad outcome. ``problem`` completes the words "the run", and never includes the job's own error."""
        job, at = key
        row, origin = self._row_of(job, tick), self.origins.get(tick.order)
        cause = f": {tick.error:.{MAX_LOGGED_CHARS}}" if tick.error and tick.state != "LOST" else ""
        if logs:
            # A frequent job, or one with a short grace, is skipped before ``_note_no_process`` can name the cause.
            if tick.reason == "misfire" and row is not None and not self._has_eligible_runner(job, row):
                cause = cause or f": {_no_process_in_words(job, row)}"
            context.log(logging.WARNING, f"{_run_in_words(key)} {problem}{cause}")
        ran = origin.function if origin is not None else job if row is None else function_of(job, row)
        if ran in self.watched and not is_retried:
            args = args_to_keep(row, context) if origin is None else origin.args
            notice = Notice(ran, job, at, tick, self.outputs.get(tick.order), args=args)
            self._add_notice(context.new_revision(), notice, context)
        if row is None or context.level < TRACKS_OUTCOMES:
            return
        before = self._health_of(job, row)
        failures = before.failures + (not is_retried)
        self._set_health(job, row, Health(before.succeeded, failures, f"a run {problem}", before.total + 1))
        if function := row.plan.function:
            self.functions[function] = replace(self.functions[function], total=self.functions[function].total + 1)

    def _note_no_process(self, key: Key, tick: Tick, row: JobRow, context: Context) -> None:
        """Report that no process can run a tick that is due. The notice's id is the tick's order."""
        function = function_of(key[0], row)
        context.log(logging.WARNING, f"{_run_in_words(key)} waits, because {_no_process_in_words(key[0], row)}")
        if function in self.watched:
            notice = Notice(function, *key, replace(tick, reason="no process"), args=args_to_keep(row, context))
            self._add_notice(tick.order, notice, context)

    def _withdraw_no_process_notice(self, tick: Tick) -> None:
        """Withdraw the notice of ``_note_no_process``, which would otherwise reach its callback when it is untrue."""
        notice = self.notices.get(tick.order)
        if notice is not None and not notice.session:
            self._drop_notice(tick.order)

    # ---- health ----

    def _health_of(self, job: str, row: JobRow) -> Health:
        """Return the job's health. Below cluster level 4 it is not stored, and comes from the latest history."""
        stored = self.health.get(job)
        if stored is not None or row.plan.function:
            return stored or _UNTRIED
        problems, succeeded = [], None
        for _, at in islice(self.ended.range((job, 0), (job, END), reverse=True), MAX_MEASURED):
            tick = self.ticks[job, at]
            if tick.state == "OK":
                succeeded = tick.finished
                break
            if problem := _problem_of(tick):
                problems.append(f"a run {problem}")
        return Health(succeeded, len(problems), problems[0] if problems else "", len(problems))

    def _set_health(self, job: str, row: JobRow, health: Health) -> None:
        self._pop_health(job, row)
        self.health[job] = health
        if health.problem:
            self.failing[row.plan.function, health.failures, job] = None

    def _pop_health(self, job: str, row: JobRow) -> Health | None:
        health = self.health.pop(job, None)
        if health is not None and health.problem:
            del self.failing[row.plan.function, health.failures, job]
        return health

    # ---- history ----

    def _add_to_history(self, key: Key, tick: Tick) -> None:
        job, at = key
        self.ended[job, tick.order] = at
        self.ledger[tick.order] = key
        if self.ended.count((job, 0), (job, END)) > MAX_JOB_LEDGER:
            (_, order), oldest = next(self.ended.under(job))
            self._delete_from_history((job, oldest), order)
        if len(self.ledger) > MAX_LEDGER:
            first = self.ledger.first()
            assert first is not None
            self._delete_from_history(first[1], first[0])

    def _delete_from_history(self, key: Key, order: int) -> None:
        del self.ticks[key]
        del self.ended[key[0], order]
        del self.ledger[order]
        self.outputs.pop(order, None)


def _problem_of(tick: Tick) -> str:
    """Return what went wrong with a finished tick, in words that follow "the run", or "" if nothing did."""
    if tick.state == "SKIPPED" and tick.reason not in _DELIBERATE:
        return f"was skipped, because {_WHY_SKIPPED[tick.reason or 'misfire']}"
    if tick.state == "FAILED":
        return how_it_failed(tick.error)
    if tick.state == "LOST":
        if tick.reason in (CANCELLED, "replaced"):
            return f"was {tick.reason}"
        return "was cut off, and was not repeated" if tick.losses else "failed, and was not repeated"
    return ""


def how_it_failed(error: str | None) -> str:
    return "timed out" if error is not None and error.startswith(TIMED_OUT) else "failed"


def missed_in_words(job: str, missed: Sequence[tuple[datetime, datetime]]) -> str:
    """Describe skipped runs in one line. ``missed`` has the first and last time of each history row, oldest first."""
    first, last = missed[0][0], missed[-1][1]
    if first == last:
        return f"{_run_in_words((job, first))} was skipped, because {_WHY_SKIPPED['misfire']}"
    series = sum(start != end for start, end in missed)  # such a row does not say how many runs it stands for
    count = f"at least {len(missed) + series}" if series else len(missed)
    return (
        f"{count} runs of job {job!r} from {first:%Y-%m-%d %H:%M:%S} to {last:%Y-%m-%d %H:%M:%S} UTC were skipped, "
        "because they could not start in time"
    )


def _no_process_in_words(job: str, row: JobRow) -> str:
    where = f" with the label {row.policy.run_on!r}" if label_of(row.policy.run_on) else ""
    return f"no process{where} declares {function_of(job, row)!r}"


def _run_in_words(key: Key) -> str:
    return f"the run of job {key[0]!r} for {key[1]:%Y-%m-%d %H:%M:%S} UTC"
