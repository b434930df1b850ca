"""Decides what a due tick does about the unfinished ticks of its job: it waits, takes their place, or is skipped.

A run's process may have died although its session has not ended yet. A tick that ``overlap="forbid"`` would skip for such a
run is therefore *in doubt*, and waits until the session is heard from or the run ends (SAFETY 121).
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from typing import Final, Literal, TypeAlias

from tauraft.fsm import Context
from tauraft_plugins.cron.machine.due import MAX_CAUGHT_UP
from tauraft_plugins.cron.machine.graces import Graces
from tauraft_plugins.cron.machine.tables import END, JobRow, has_rows
from tauraft_primitives.cron.messages import SECOND_US, Tick, micros

# A timer that fires this late follows an outage, which the sessions of running jobs have probably not survived.
OUTAGE_US: Final = 60 * SECOND_US
# The reason for skipping a tick, or else whether it fires as usual, fires in doubt, or ends the job's other ticks.
Verdict: TypeAlias = Literal["overlap", "misfire", "fire", "doubt", "replace"]


class Overlaps(Graces):
    def _make_way(self, job: str, row: JobRow, due_us: int, has_process: bool, context: Context) -> Verdict:
        """Judge a tick that is due since ``due_us``, and skip the waiting ticks whose place it takes."""
        policy, is_live = row.policy, has_rows(self.live, job)
        while (first := next(self.pending.under(job), None)) and self._is_stale((job, first[1]), row, context):
            self._skip_waiting((job, first[1]), "misfire", context)
        if first is None and not is_live:
            return "fire"
        if policy.overlap == "allow":
            return "fire" if has_process else self._supersede(job, row, context)
        # The oldest pending tick counts as running if its process has only not yet asked for its next tick.
        is_next = not is_live and has_process and policy.misfire != "all"
        if not is_live and not is_next:
            return self._supersede(job, row, context)
        if policy.overlap == "replace":
            return "replace"
        if policy.overlap == "queue_one":
            return "overlap" if self.pending.count((job, 0), (job, END)) > is_next else "fire"
        ahead = self.ticks[job, next((self.live if is_live else self.pending).under(job))[1]]
        if context.wall_ns // 1_000 - due_us > OUTAGE_US or self._was_interrupted_at(ahead, due_us):
            return self._supersede(job, row, context, spared=ahead.order)
        return "doubt" if has_rows(self.runs_of, ahead.order) else "overlap"

    def _was_interrupted_at(self, tick: Tick, due_us: int) -> bool:
        """Return whether an unfinished tick awaits its repeat, or has begun its latest attempt after ``due_us``."""
        if tick.state == "RUNNING":
            return tick.started is not None and micros(tick.started) > due_us
        silence = self.silences.get(tick.order)
        return silence is not None and silence.state == "awaited" and not silence.problem

    def _supersede(self, job: str, row: JobRow, context: Context, spared: int = 0) -> Verdict:
        """Let ``misfire`` choose between a new tick and the job's waiting ticks, except the one of order ``spared``."""
        if row.policy.misfire == "all":
            return "fire"
        waiting = self._never_begun(job, spared)
        if waiting and row.policy.misfire == "earliest":
            return "misfire"
        for at in waiting:
            self._skip_waiting((job, at), "misfire", context)
        return "fire"

    def _never_begun(self, job: str, spared: int = 0) -> list[datetime]:
        """Return the times of the job's pending ticks that wait for their first attempt, oldest first."""
        return [at for (_, order), at in self.pending.under(job) if order != spared and not self._has_begun(job, at)]

    def _has_begun(self, job: str, at: datetime) -> bool:
        tick = self.ticks[job, at]
        return bool(tick.attempts or tick.failures)

    def _has_room(self, job: str) -> bool:
        return self.pending.count((job, 0), (job, END)) < MAX_CAUGHT_UP

    # ---- ticks in doubt ----

    def _doubt_runs(self, job: str, order: int) -> None:
        """Await the sessions of the job's runs, which decide about its pending tick ``order``."""
        for (_, earlier), _ in self.live.under(job):
            for (_, token), _ in self.runs_of.under(earlier):
                self.doubted_runs[self.runs[token].session, token, order] = job

    def _hear_from(self, sessions: Sequence[int], context: Context) -> None:
        for session in sessions:
            self._confirm_overlaps((session,), context)
        self._trust_listeners(sessions, context)

    def _confirm_overlaps(self, prefix: tuple[int] | tuple[int, int], context: Context) -> None:
        """Skip the ticks in doubt behind a living process's runs. ``prefix`` is its session, and perhaps one token."""
        for key, job in list(self.doubted_runs.under(*prefix)):
            del self.doubted_runs[key]
            at = self.pending.get((job, key[2]))
            if at is not None and not self._has_begun(job, at) and self._require_job(job)[0].policy.overlap == "forbid":
                self._skip_waiting((job, at), "overlap", context)

    def _end_doubts(self, job: str, session: int, token: int, context: Context) -> None:
        """Treat the ticks in doubt as missed ones, because the run ahead of them has ended without a sign of life."""
        keys = [key for key, _ in self.doubted_runs.under(session, token)] if self.doubted_runs else []
        for key in keys:
            del self.doubted_runs[key]
        row = self._row(job) if keys else None
        if row is not None and row.policy.misfire != "all":
            waiting = self._never_begun(job)
            for at in waiting[1:] if row.policy.misfire == "earliest" else waiting[:-1]:
                self._skip_waiting((job, at), "misfire", context)
