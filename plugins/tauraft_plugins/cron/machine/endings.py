"""Decides what follows the end of a run: a retry, another process, or the final state of its tick."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Any, Final, Literal

from tauraft.fsm import Command, Context
from tauraft_plugins.cron.machine.assignment import Assignment
from tauraft_plugins.cron.machine.due import grace_us
from tauraft_plugins.cron.machine.outcomes import CANCELLED, how_it_failed
from tauraft_plugins.cron.machine.tables import (
    MAX_LOSSES,
    STOPS_RETRIES,
    TRACKS_OUTCOMES,
    Key,
    Owed,
    Run,
    has_rows,
    nanoseconds,
    wall_of,
)
from tauraft_primitives.cron.messages import Again, GraceEnds, Tick, micros, moment

LONGEST_BACKOFF_S: Final = 3_600.0
RECHECK_GRACE_S: Final = 60.0  # how often a late tick that waits for its turn checks that it still has a process
_REPEATED: Final = "the runner was lost, so the run is repeated"


class Endings(Assignment):
    def is_data_timer(self, command: Command[Any]) -> bool:
        """Return whether a timer ends a retry's backoff, and not the wait for a lost run that may still be working."""
        if not isinstance(command, Again):
            return False
        tick = self.ticks.get((command.job, moment(command.at_us)))
        return tick is not None and (command.session != 0 or tick.order not in self.silences)

    def _end_run(self, token: int, how: Literal["ok", "failed", "lost"], error: str | None, context: Context) -> None:
        self._apply_run_outcome(self._pop_run(token, context), how, error, context)

    def _apply_run_outcome(
        self, run: Run, how: Literal["ok", "failed", "lost"], error: str | None, context: Context
    ) -> None:
        key = run.job, run.at
        tick = self.ticks[key]
        if how == "failed" and tick.reason == CANCELLED:
            how = "lost"  # the function has only obeyed
        if how == "failed":
            self._run_failed(run, replace(tick, error=error), context)
        elif run.is_for_all:
            self._part_ended(key, replace(tick, losses=tick.losses + (how == "lost")), context)
        elif how == "ok":
            self._end_tick(key, context, state="OK", error=None)
            self._dispatch(run.job, context)
        else:
            self._run_lost(key, replace(tick, losses=tick.losses + 1), error, context)
        self._dispatch_after_run(run, context)

    def _run_interrupted(self, run: Run, error: str, context: Context) -> None:
        """Conclude a run that has failed while its process was being stopped (SAFETY 102)."""
        tick, row = self.ticks[run.job, run.at], self._row(run.job)
        has_retries = row is not None and (run if run.is_for_all else tick).failures < row.policy.retries
        self.ticks[run.job, run.at] = replace(tick, error=error)
        self._apply_run_outcome(run, "failed" if has_retries else "lost", error, context)

    def _run_failed(self, run: Run, tick: Tick, context: Context) -> None:
        key, row = (run.job, run.at), self._row(run.job)
        failures = run.failures + 1 if run.is_for_all else tick.failures + 1
        stopped_by = self._why_stopped(run.job, tick, context)
        if row is not None and failures <= row.policy.retries and not stopped_by:
            self.ticks[key] = tick if run.is_for_all else replace(tick, state="FIRED", failures=failures, open_runs=0)
            delay_s = min(row.policy.backoff * 2.0 ** min(failures - 1, 40), LONGEST_BACKOFF_S)
            whose = run.session if run.is_for_all else 0
            again = Again(run.job, micros(run.at), tick.order, whose, failures)
            context.schedule(f"again/{tick.order}/{whose}", context.data_ns + nanoseconds(delay_s), again, clock="data")
            self._note_problem(key, tick, f"{how_it_failed(tick.error)}, and is retried", context, is_retried=True)
        elif run.is_for_all:
            self._part_ended(key, replace(tick, failures=tick.failures + 1), context)
        else:
            reason = stopped_by if row is not None and failures <= row.policy.retries else tick.reason
            self._end_tick(key, context, state="FAILED", failures=failures, error=tick.error, reason=reason)
            self._dispatch(run.job, context)

    def _run_lost(self, key: Key, tick: Tick, error: str | None, context: Context) -> None:
        row = self._row(key[0])
        is_last = row is None or row.policy.delivery == "at_most_once" or tick.losses >= MAX_LOSSES
        if is_last and tick.reason != CANCELLED:
            self._end_tick(key, context, state="LOST", losses=tick.losses, reason="the runner was lost")
            self._dispatch(key[0], context)
            return
        if not self._why_stopped(key[0], tick, context):
            attempt = replace(tick, state="LOST", finished=wall_of(context), error=error, reason=_REPEATED)
            cause = "the end of its process's session" if error is None else "a stop of its process"
            self._note_problem(key, attempt, f"was cut off by {cause}, and is repeated", context)
            silence = self.silences.get(tick.order)
            if silence is not None and silence.duration_s:
                self._defer_repeat(key, tick, silence.duration_s, context)
                return
        self._requeue_tick(key, tick, context)

    def _defer_repeat(self, key: Key, tick: Tick, delay_s: float, context: Context) -> None:
        """Let a live tick without a run wait before its repeat, as it would before a retry."""
        self.ticks[key] = replace(tick, state="FIRED", open_runs=0)
        again = Again(key[0], micros(key[1]), tick.order, 0, tick.failures)
        context.schedule(f"again/{tick.order}/0", context.now_ns + nanoseconds(delay_s), again)

    def _why_stopped(self, job: str, tick: Tick, context: Context) -> str:
        """Return why ``tick`` may have no further attempt, as the reason for its history, or "" if it may."""
        if context.level < STOPS_RETRIES:
            return ""
        if tick.reason == CANCELLED:
            return CANCELLED
        stand = self.stands.get(job)
        if stand is None or self._row_of(job, tick) is None:
            return "deleted"
        # An operator may trigger a paused job, which then gets one attempt.
        is_wanted = tick.reason == "triggered" and not tick.attempts
        return "paused" if stand.is_paused and not is_wanted else ""

    def _may_queue_run(self, session: int, job: str, tick: Tick, context: Context) -> bool:
        """Return whether a process may make another attempt at its part of a ``run_on="all"`` tick."""
        return session in self.runners and tick.order not in self.origins and not self._why_stopped(job, tick, context)

    def _dispatch_after_run(self, run: Run, context: Context) -> None:
        """Assign the ticks that waited because ``run``, which has just ended, took its process's last place."""
        if run.function:
            self._dispatch_blocked((run.function,), context)

    def _skip_misfire(self, key: Key, order: int, context: Context) -> None:
        """Skip a pending tick whose grace period is over, unless it waits for its turn under its function's limit."""
        job, at = key
        row, _ = self._require_job(job)
        if self._waits_for_turn(job, row, order):
            again_ns = context.now_ns + nanoseconds(RECHECK_GRACE_S)
            context.schedule(f"grace/{order}", again_ns, GraceEnds(job, micros(at), order))
        else:
            self._end_tick(key, context, state="SKIPPED", reason="misfire")

    def _unassign_run(self, token: int, context: Context) -> None:
        """Undo the assignment of a run whose function was never called."""
        run = self._pop_run(token, context)
        key = run.job, run.at
        tick = self.ticks[key]
        tick = replace(tick, attempts=tick.attempts - 1, started=None, runner=None)
        if not run.is_for_all:
            self._requeue_tick(key, tick, context)
        elif self._may_queue_run(run.session, run.job, tick, context):
            self.ticks[key] = tick
            self.owed[run.session, tick.order] = Owed(run.job, run.at, run.failures)
            self._dispatch_queued_run(run.session, context)
        else:
            self._part_ended(key, self._with_abandoned_part(run.job, tick, run.failures, context), context)
        self._dispatch_after_run(run, context)

    def _with_abandoned_part(self, job: str, tick: Tick, failures: int, context: Context) -> Tick:
        """Return a ``run_on="all"`` tick after a process with ``failures`` failed attempts gave up its part of it."""
        if failures and context.level >= TRACKS_OUTCOMES:
            return replace(tick, failures=tick.failures + 1)
        return replace(tick, losses=tick.losses + 1) if self._why_stopped(job, tick, context) else tick

    def _cancel_queued_runs(self, session: int, context: Context) -> None:
        """Cancel the runs that are still queued for a process that no longer runs jobs.

        Only ``run_on="all"`` jobs have such runs, because they queue one run for each process.
        """
        for place, owed in list(self.owed.under(session)):
            del self.owed[place]
            key = owed.job, owed.at
            self._part_ended(key, self._with_abandoned_part(owed.job, self.ticks[key], owed.failures, context), context)

    def _part_ended(self, key: Key, tick: Tick, context: Context) -> None:
        """Record that one process is done with a ``run_on="all"`` tick, a scheduled run that every process executes.

        When the last process is done, record the outcome of the whole tick.
        """
        tick = replace(tick, open_runs=tick.open_runs - 1)
        self.ticks[key] = tick
        if tick.open_runs:
            self._drop_backoffs(key, context)
            return
        if not (tick.attempts or tick.failures):
            self._requeue_tick(key, tick, context)  # every process left before it started the tick
            return
        self._end_tick(key, context, state="FAILED" if tick.failures else "LOST" if tick.losses else "OK")
        self._dispatch(key[0], context)

    def _drop_backoffs(self, key: Key, context: Context) -> None:
        """End a stopped ``run_on="all"`` tick if its remaining parts only wait for retries that they will not get."""
        tick = self.ticks[key]
        reason = self._why_stopped(key[0], tick, context)
        if not reason or has_rows(self.runs_of, tick.order):
            return
        if not any((session, tick.order) in self.owed for session in self._sessions_with_queued_run(key)):
            self._end_tick(key, context, state="FAILED", failures=tick.failures + tick.open_runs, reason=reason)
            self._dispatch(key[0], context)

    def _requeue_tick(self, key: Key, tick: Tick, context: Context) -> None:
        """Return a tick to the pending queue, ahead of all ticks that were fired later."""
        job, at = key
        del self.live[job, tick.order]
        self.pending[job, tick.order] = at
        self.ticks[key] = replace(tick, state="FIRED", runner=None, open_runs=0)
        began = tick.attempts or tick.failures
        row = self._row(job)
        if row is None:
            self._end_tick(key, context, state="LOST" if began else "SKIPPED", reason="deleted")
        elif stopped_by := self._why_stopped(job, tick, context):
            self._end_tick(key, context, state="LOST" if began else "SKIPPED", reason=stopped_by)
        elif not began and self._late_us(key, row, tick, context) > grace_us(row):
            self._skip_misfire(key, tick.order, context)
        self.origins.pop(tick.order, None)  # the next attempt runs the job's current function
        self._dispatch(job, context)

    def _end_tick(self, key: Key, context: Context, owing: Iterable[int] = (), **changes: Any) -> None:
        """Store the final state of a tick (one scheduled occurrence of a job), and end all attempts to run it.

        If processes may still owe runs of the tick, pass their sessions as ``owing``.
        """
        job, _ = key
        before = self.ticks[key]
        order = before.order
        self.pending.pop((job, order), None)
        if self.live.pop((job, order), None) is not None:
            for token in [token for (_, token), _ in self.runs_of.under(order)]:
                self._pop_run(token, context)
            for session in owing:
                self.owed.pop((session, order), None)
        self.silences.pop(order, None)
        self._end_grace(order, context)
        context.cancel(f"again/{order}/0")
        tick = replace(before, finished=wall_of(context), open_runs=0, **changes)
        if tick.state == "OK" and tick.reason == CANCELLED:
            tick = replace(tick, reason=None)  # the function returned before the cancellation reached it
        self._record(key, tick, context)

    def _pop_run(self, token: int, context: Context) -> Run:
        run = self.runs.pop(token)
        del self.by_session[run.session, token]
        del self.runs_of[run.order, token]
        self.load.pop((run.session, run.function, token), None)
        self.running.pop((run.function, token), None)
        self.cancelled.pop((run.session, token), None)
        context.cancel(f"run/{token}")
        for key, ticket in list(self.stops.under(token)):
            del self.stops[key]
            context.answer(ticket, None)
        self._end_doubts(run.job, run.session, token, context)
        if self._limit_of(run.function) is not None:
            self._dispatch_oldest(run.function, context)
        return run

    def _skip_pending(self, job: str, reason: str, context: Context) -> None:
        for (_, _), at in list(self.pending.under(job)):
            tick = self.ticks[job, at]
            began = tick.attempts or tick.failures
            self._end_tick((job, at), context, state="LOST" if began else "SKIPPED", reason=reason)

    def _stop_attempts(self, key: Key, reason: str, context: Context) -> None:
        """Drop the attempts of a live tick that are still to come. A run that a process already has goes on."""
        order = self.ticks[key].order
        if not self.ticks[key].open_runs:  # it waits for a retry or a repeat
            is_cut_off = order in self.silences and self.silences[order].state == "awaited"
            self._end_tick(key, context, state="LOST" if is_cut_off else "FAILED", reason=reason)
            return
        for session in self._sessions_with_queued_run(key) if context.level >= STOPS_RETRIES else ():
            owed = self.owed.pop((session, order), None)
            if owed is not None:
                self._part_ended(
                    key, self._with_abandoned_part(key[0], self.ticks[key], owed.failures, context), context
                )
        if (key[0], order) in self.live:
            self._drop_backoffs(key, context)
