"""Assigns pending ticks to idle processes.

A pending tick is assigned as soon as a suitable process is idle, because every command that adds a tick or frees a
process also assigns the pending ticks (``_dispatch``). A job whose tick finds no process is *blocked*, and is listed in
``stuck`` or ``backlog``. The backlog is grouped by function and ``run_on``, and both tables are searched by the names of
a process's functions, so that it finds its next tick without looking at the ticks that it cannot run (SAFETY 79).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from datetime import datetime
from itertools import chain
from typing import Any

from tauraft.fsm import Context, Ticket
from tauraft_plugins.cron.machine.graces import MAX_STALE
from tauraft_plugins.cron.machine.overlaps import Overlaps
from tauraft_plugins.cron.machine.shared_names import among, first_parts_of, keys_of, shared_names
from tauraft_plugins.cron.machine.tables import (
    END,
    LIMITS_FUNCTIONS,
    NAMES_FUNCTIONS,
    JobRow,
    Key,
    Owed,
    Run,
    Runner,
    function_of,
    has_rows,
    start_of_tick,
)
from tauraft_primitives.cron.messages import Assigned


class Assignment(Overlaps):
    def _dispatch(self, job: str, context: Context, most_stale: int = 1) -> int:
        """Assign the job's pending ticks to idle processes that may run them.

        Up to ``most_stale`` ticks are skipped instead if their grace is over. Return what is left of that number.
        """
        row = self._row(job)
        while row is not None:
            first = self._next_tick(job, row)
            if first is None:
                break
            order, at = first
            if row.policy.run_on == "all":
                # ``Begin`` does not check the parts of such a tick, so ``most_stale`` cannot apply.
                if self._is_stale((job, at), row, context):
                    self._skip_waiting((job, at), "misfire", context)
                elif not self._broadcast(job, order, at, context):
                    self.stuck[job] = None
                    return most_stale
                continue
            # All replicas must choose the same process. For ``run_on="leader"`` they therefore use the leader that
            # created this log entry, and not the current leader (SAFETY 22).
            session = self._select_runner(job, row, context.proposer)
            if session is None:
                self._block(job, row, order)
                return most_stale
            self._leave_backlog(job)
            if most_stale and self._is_stale((job, at), row, context):
                most_stale -= 1
                self._skip_waiting((job, at), "misfire", context)
            else:
                self._assign(session, job, at, 0, False, context)
        self._unblock(job)
        return most_stale

    def _next_tick(self, job: str, row: JobRow) -> tuple[int, datetime] | None:
        """Return the order and the time of the job's oldest pending tick, unless it waits for an earlier one to end."""
        first = next(self.pending.under(job), None)
        if first is None or (row.policy.overlap != "allow" and has_rows(self.live, job)):
            return None
        return None if self._awaits_left_over(job, row) else (first[0][1], first[1])

    def _block(self, job: str, row: JobRow, order: int) -> None:
        if not row.plan.function:
            self.stuck[job] = None
        elif job not in self.backlog_of:
            place = self.backlog_of[job] = row.plan.function, row.policy.run_on, order
            self.backlog[place] = job

    def _unblock(self, job: str) -> None:
        self.stuck.pop(job, None)
        self._leave_backlog(job)

    def _leave_backlog(self, job: str) -> None:
        place = self.backlog_of.pop(job, None)
        if place is not None:
            del self.backlog[place]

    def _queues(self, functions: Sequence[str]) -> list[tuple[str, str]]:
        """Return each (function, run_on) pair of ``functions`` that has a backlog, in order."""
        found: list[tuple[str, str]] = []
        for function in shared_names(first_parts_of(self.backlog), among(sorted(functions))) if self.backlog else ():
            low, high = (function, "", 0), (function + "\0", "", 0)
            while first := next(self.backlog.range(low, high), None):
                found.append(first[0][:2])
                low = (*found[-1], END)
        return found

    def _dispatch_queue(self, queue: tuple[str, str], context: Context) -> None:
        """Assign the oldest ticks of a (function, run_on) pair, until one of them finds no process."""
        most_stale = MAX_STALE
        while first := next(self.backlog.under(*queue), None):
            most_stale = self._dispatch(first[1], context, most_stale)
            if first[0] in self.backlog:
                return

    def _dispatch_blocked(self, functions: tuple[str, ...], context: Context) -> None:
        """Try again to assign the pending ticks of ``functions`` for which no runner was available earlier."""
        for job in [job for job in functions if job in self.stuck] if self.stuck else ():
            self._dispatch(job, context)
        for queue in self._queues(functions):
            self._dispatch_queue(queue, context)

    def _first_blocked(self, functions: Sequence[str]) -> Iterator[str]:
        """Yield the blocked jobs of ``functions`` that are not behind another job in a backlog."""
        if self.stuck:
            yield from shared_names(keys_of(self.stuck), among(sorted(functions)))
        for queue in self._queues(functions):
            yield next(self.backlog.under(*queue))[1]

    def _dispatch_oldest(self, function: str, context: Context) -> None:
        """Offer a place that has come free under the limit of ``function`` to its oldest waiting tick."""

        def age(job: str) -> int:
            return next((order for (_, order), _ in self.pending.under(job)), END)

        for job in sorted(self._first_blocked((function,)), key=age) if self.waiting else ():
            self._dispatch(job, context)

    def _dispatch_to_runner(self, session: int, runner: Runner, context: Context) -> None:
        """Find work for a process that has just become idle, among the due jobs that no process has taken yet.

        The search starts at a different job each time, so that no job starves.
        """
        jobs = self._jobs_of(runner)
        queues = self._queues(jobs)
        if self.stuck:
            first, stuck, own = jobs[context.revision % len(jobs)], keys_of(self.stuck), among(sorted(jobs))
            most_stale = MAX_STALE
            for job in chain(shared_names(stuck, own, first), shared_names(stuck, own, "", first)):
                most_stale = self._dispatch(job, context, most_stale)
                if session not in self.waiting:
                    break
        if len(queues) > 1:
            context.random.shuffle(queues)
        for queue in queues:
            if session in self.waiting:
                self._dispatch_queue(queue, context)

    def _broadcast(self, job: str, order: int, at: datetime, context: Context) -> bool:
        """Queue the run scheduled for ``at`` on every process registered for the job.

        Return False if there is no such process, or if one of them can take no further run of the job.
        """
        sessions = self._runners_of(job)
        if not sessions or self._is_at_limit(job) or any(self._is_full(session, job) for session in sessions):
            return False
        del self.pending[job, order]
        self.silences.pop(order, None)  # the job had another ``run_on``, and one late result cannot stand for all
        self.live[job, order] = at
        self._withdraw_no_process_notice(self.ticks[job, at])
        self.ticks[job, at] = replace(self.ticks[job, at], open_runs=len(sessions))
        for session in sessions:
            self.owed[session, order] = Owed(job, at)
        for session in sessions:
            self._dispatch_queued_run(session, context)
        return True

    def _sessions_with_queued_run(self, key: Key) -> list[int]:
        """Return a sorted list that includes every session with a row in ``owed`` for a live tick.

        Each of the tick's ``open_runs`` has been assigned, is owed, or waits for a retry. All of ``owed`` is searched
        only if the first two do not add up among the job's runners: some process waits for a retry, or has dropped the
        job since.
        """
        tick = self.ticks[key]
        unassigned = tick.open_runs - self.runs_of.count((tick.order, 0), (tick.order, END))
        if unassigned <= 0 or not self.owed:
            return []
        sessions = set(self._runners_of(key[0]))
        if sum((session, tick.order) in self.owed for session in sessions) != unassigned:
            sessions.update(session for session, order in self.owed if order == tick.order)
        return sorted(sessions)

    def _dispatch_queued_run(self, session: int, context: Context) -> None:
        """Give the process with this ``session`` its next entry from ``owed``, if the process is idle.

        A job with ``run_on="all"`` runs in every process. ``owed`` lists the runs that each process has yet to start.
        """
        first = next(self.owed.under(session), None)
        if first is not None and session in self.waiting:
            key, owed = first
            del self.owed[key]
            self._assign(session, owed.job, owed.at, owed.failures, True, context)

    def _assign(self, session: int, job: str, at: datetime, failures: int, is_for_all: bool, context: Context) -> None:
        ticket = self._mark_busy(session)
        context.answer(ticket, self._new_run(ticket, job, at, failures, is_for_all, context))

    def _new_run(
        self,
        ticket: Ticket[Any],
        job: str,
        at: datetime,
        failures: int,
        is_for_all: bool,
        context: Context,
        *,
        is_started: bool = False,
    ) -> Assigned:
        """Store a new run of a tick. If it ``is_started`` at once, call ``_watch_started`` afterwards."""
        session = ticket.session
        token = context.new_revision()
        tick = self.ticks[job, at]
        row, runner = self._row(job), self.runners[session]
        changes = start_of_tick(context) if is_started else {}
        if not is_for_all:
            del self.pending[job, tick.order]
            self.live[job, tick.order] = at
            self._withdraw_no_process_notice(tick)
            changes["open_runs"] = 1
        tick = self.ticks[job, at] = replace(
            tick, token=token, attempts=tick.attempts + 1, runner=runner.owner, **changes
        )
        may_be_stopped, function = row is not None and row.policy.overlap == "replace", ""
        if names_functions := context.level >= NAMES_FUNCTIONS:
            function = job if row is None or is_for_all else function_of(job, row)
            self.load[session, function, token] = None
        run = Run(
            job,
            at,
            tick.order,
            session,
            ticket.sequence,
            is_for_all,
            failures,
            is_started,
            function,
            may_be_stopped=may_be_stopped and names_functions,
        )
        if context.level >= LIMITS_FUNCTIONS:
            self.running[run.function, token] = None
        self.runs[token] = run
        self.runs_of[tick.order, token] = None
        self.by_session[session, token] = None
        return Assigned(job, at, token, tick.attempts, self._timeout_of(run, row), may_be_stopped)
