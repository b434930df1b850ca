"""Handles a job's timer, which fires the job's ticks, and deletes a one-off schedule some time after its run (SAFETY 91)."""

from __future__ import annotations

from tauraft.fsm import Context, applies
from tauraft_plugins.cron.machine.firing import RETENTION_US, expires
from tauraft_plugins.cron.machine.jobs import Jobs
from tauraft_plugins.cron.machine.tables import JobRow, has_rows
from tauraft_primitives.cron.messages import Delete, Due, micros


class Retention(Jobs):
    @applies(Due)
    def due(self, command: Due, context: Context) -> None:
        job = command.job
        row, stand = self._row(job), self.stands.get(job)
        if row is None or stand is None:
            return
        if expires(row, stand, context.level):
            self._delete_if_expired(job, row, context)
        else:
            self._fire_due(command, row, stand, context)

    def _delete_if_expired(self, job: str, row: JobRow, context: Context) -> None:
        """Delete a one-off schedule with its history, or check again later if it has had a tick meanwhile."""
        at_us, wall_us = row.schedule.at_us, context.wall_ns // 1_000
        assert at_us is not None
        ends = (self.ticks[job, at].finished for _, at in self.ended.under(job))
        last_us = max([at_us, *map(micros, filter(None, ends))])
        if has_rows(self.pending, job) or has_rows(self.live, job):
            last_us = max(last_us, wall_us)
        if wall_us < last_us + RETENTION_US:
            self._set_timer(job, last_us + RETENTION_US, context)
            return
        function = row.plan.function
        self.forgotten[function] = max(at_us, self.forgotten.get(function, 0))
        self.delete(Delete(job, with_history=True), context)
