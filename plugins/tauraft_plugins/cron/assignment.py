"""Assigns pending ticks to idle processes.

A pending tick is assigned as soon as a suitable process is idle, because every command that adds a tick or frees a
process also assigns the pending ticks (``_settle``). A job whose tick finds no process is *blocked*, and is listed in
``stuck`` or ``backlog``. The backlog is grouped by function and ``run_on``, so that a process finds its next tick without
looking at the ticks that it cannot run.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime

from tauraft.fsm import Context
from tauraft_plugins.cron.crews import ANYWHERE
from tauraft_plugins.cron.outcomes import Outcomes
from tauraft_plugins.cron.rows import JobRow, Owed, Run, Runner
from tauraft_plugins.cron.tables import (
    END,
    NAMES_FUNCTIONS,
    function_of,
    has_rows,
)
from tauraft_primitives.cron.messages import (
    Assigned,
)


class Assignment(Outcomes):
    def _settle(self, job: str, context: Context) -> None:
        """Assign the job's pending ticks to idle processes that may run them."""
        row = self._row(job)
        while row is not None:
            first = next(self.pending.under(job), None)
            if first is None or (row.policy.overlap != "allow" and has_rows(self.live, job)):
                break
            (_, order), at = first
            if row.policy.run_on == "all":
                if not self._give_to_all(job, order, at, context):
                    self.stuck[job] = None
                    return
                continue
            # All replicas must choose the same process. For ``run_on="leader"`` they therefore use the leader that
            # created this log entry, and not the current leader (SAFETY 22).
            session = self._choose(job, row, context.proposer)
            if session is None:
                self._block(job, row, order)
                return
            self._leave_backlog(job)
            self._assign(session, job, at, 0, False, context)
        self._unblock(job)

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

    def _queues(self) -> list[tuple[str, str]]:
        """Return each (function, run_on) pair that has a backlog."""
        found: list[tuple[str, str]] = []
        while first := next(self.backlog.range((*found[-1], END) if found else None), None):
            found.append(first[0][:2])
        return found

    def _settle_queue(self, queue: tuple[str, str], context: Context) -> None:
        """Assign the oldest ticks of a (function, run_on) pair, until one of them finds no process."""
        while first := next(self.backlog.under(*queue), None):
            self._settle(first[1], context)
            if first[0] in self.backlog:
                return

    def _settle_stuck(self, functions: tuple[str, ...], context: Context) -> None:
        """Try again to assign the pending ticks of ``functions`` for which no runner was available earlier."""
        for job in [job for job in functions if job in self.stuck] if self.stuck else ():
            self._settle(job, context)
        for queue in self._queues():
            if queue[0] in functions:
                self._settle_queue(queue, context)

    def _settle_one(self, session: int, runner: Runner, context: Context) -> None:
        """Find work for a process that has just become idle, among the due jobs that no process has taken yet.

        The search starts at a different job each time, so that no job starves.
        """
        queues = [queue for queue in self._queues() if self._runs_job(runner, queue[0])]
        jobs = self._jobs_of(runner)
        first = jobs[context.revision % len(jobs)]
        for low, high in ((first, None), (None, first)):
            while session in self.waiting:
                job = next((job for job, _ in self.stuck.range(low, high)), None)
                if job is None:
                    break
                if self._runs_job(runner, job):
                    self._settle(job, context)
                low = job + "\0"
        if len(queues) > 1:
            context.random.shuffle(queues)
        for queue in queues:
            if session in self.waiting:
                self._settle_queue(queue, context)

    def _give_to_all(self, job: str, order: int, at: datetime, context: Context) -> bool:
        """Queue the run scheduled for ``at`` on every process registered for the job.

        Return False if there is no such process, or if one of them can take no further run of the job.
        """
        crews = [crew for (_, crew), _ in self.crews_of.under(job)]
        sessions = [session for crew in crews for (_, _, session), _ in self.members.under(crew, ANYWHERE)]
        if not sessions or any(self._is_full(session, job) for session in sessions):
            return False
        del self.pending[job, order]
        self.live[job, order] = at
        self._has_found_process(self.ticks[job, at])
        self.ticks[job, at] = replace(self.ticks[job, at], open_runs=len(sessions))
        for session in sessions:
            self.owed[session, order] = Owed(job, at)
        for session in sessions:
            self._pay(session, context)
        return True

    def _pay(self, session: int, context: Context) -> None:
        """Give the process with this ``session`` its next entry from ``owed``, if the process is idle.

        A job with ``run_on="all"`` runs in every process. ``owed`` lists the runs that each process has yet to start.
        """
        first = next(self.owed.under(session), None)
        if first is not None and session in self.waiting:
            key, owed = first
            del self.owed[key]
            self._assign(session, owed.job, owed.at, owed.failures, True, context)

    def _assign(self, session: int, job: str, at: datetime, failures: int, is_for_all: bool, context: Context) -> None:
        ticket = self._no_longer_idle(session)
        token = context.new_revision()
        tick = self.ticks[job, at]
        row, runner = self._row(job), self.runners[session]
        tick = replace(tick, token=token, attempts=tick.attempts + 1, runner=runner.owner)
        if not is_for_all:
            del self.pending[job, tick.order]
            self.live[job, tick.order] = at
            self._has_found_process(tick)
            tick = replace(tick, open_runs=1)
        self.ticks[job, at] = tick
        policy = None if row is None else row.policy
        timeout = None if policy is None else policy.timeout
        may_be_stopped = policy is not None and policy.overlap == "replace"
        run = Run(job, at, tick.order, session, ticket.sequence, is_for_all, failures)
        if context.level >= NAMES_FUNCTIONS:
            function = job if row is None or is_for_all else function_of(job, row)
            run = replace(run, function=function, may_be_stopped=may_be_stopped)
            self.load[session, function, token] = None
        self.runs[token] = run
        self.runs_of[tick.order, token] = None
        self.by_session[session, token] = None
        context.answer(ticket, Assigned(job, at, token, tick.attempts, timeout, may_be_stopped))
