"""Decides whether a tick is too late for its first attempt (SAFETY 122)."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from tauraft.fsm import Context
from tauraft_plugins.cron.machine.due import grace_us, jitter_us
from tauraft_plugins.cron.machine.outcomes import Outcomes
from tauraft_plugins.cron.machine.tables import CHECKS_GRACE, Grace, JobRow, Key, function_of, wall_of
from tauraft_primitives.cron.messages import LAST_MOMENT_US, SECOND_US, GraceEnds, Tick, micros

MAX_STALE: Final = 50  # one search for work skips at most this many ticks whose grace is over
_PUNCTUAL_US: Final = SECOND_US  # a burst begins with a timer that is at most this late
_GAP_US: Final = 4 * SECOND_US  # a longer pause ends a burst; an election is shorter
_BURST_STEP_US: Final = SECOND_US // 4  # a burst's progress is stored this often
_ADDS_JITTER_TO_GRACE: Final = 4  # from this cluster level on, a run is late only after its jitter has passed


class Graces(Outcomes):
    def _start_grace(self, key: Key, row: JobRow, tick: Tick, due_us: int, has_process: bool, context: Context) -> None:
        """Set the timer that ends the grace of a new tick, which is late from ``due_us`` on."""
        may_be_late_us = grace_us(row)
        if may_be_late_us >= LAST_MOMENT_US:
            return
        job, at_us = key[0], micros(key[1])
        if context.level >= CHECKS_GRACE and (due_us != at_us or not has_process):
            self.graces[tick.order] = Grace(due_us, has_process)
        ends_ns = context.now_ns + max(0, may_be_late_us - self._late_us(key, row, tick, context)) * 1_000
        context.schedule(f"grace/{tick.order}", ends_ns, GraceEnds(job, at_us, tick.order))

    def _late_us(self, key: Key, row: JobRow, tick: Tick, context: Context) -> int:
        """Return how long ago a tick should have started."""
        job, at_us = key[0], micros(key[1])
        if (grace := self.graces.get(tick.order)) is not None:
            at_us = grace.since_us
        elif context.level >= _ADDS_JITTER_TO_GRACE and row.policy.jitter and tick.reason != "triggered":
            at_us += jitter_us(job, self._with_zone(row), self.stands[job], at_us)
        return context.wall_ns // 1_000 - at_us

    def _is_stale(self, key: Key, row: JobRow, context: Context, *, assigned: int = 0, slack_us: int = 0) -> bool:
        """Return whether a tick has never begun, and may not begin any more.

        ``assigned`` is the number of the tick's attempts that a process has been given but has not begun.
        """
        if (most_us := grace_us(row)) >= LAST_MOMENT_US or context.level < CHECKS_GRACE:
            return False
        tick = self.ticks[key]
        if tick.attempts > assigned or tick.failures:
            return False
        is_late = self._late_us(key, row, tick, context) > most_us + slack_us
        return is_late and not self._waits_for_turn(key[0], row, tick.order)

    def _waits_for_turn(self, job: str, row: JobRow, order: int) -> bool:
        """Return whether a tick is exempt from its grace, because only its function's limit holds it up."""
        function, grace = function_of(job, row), self.graces.get(order)
        if self._limit_of(function) is None or not self._has_eligible_runner(job, row):
            return False
        return (
            grace is None or grace.had_process or self.limited_since.get(function, 0) <= grace.since_us + grace_us(row)
        )

    def timer_awaits_process(self, name: str) -> bool:
        """Return whether a timer ends the grace of a tick that may be exempt again once its process has returned."""
        kind, _, order = name.partition("/")
        return kind == "grace" and ((grace := self.graces.get(int(order))) is None or grace.had_process)

    def _grace_begins_us(self, row: JobRow, due_us: int, context: Context) -> int:
        """Return the time from which the grace of a tick counts, if its timer was set for ``due_us`` and fires now.

        That is the present if the timer has only waited for other timers. The table ``burst`` tells that from an outage.
        """
        wall_us = context.wall_ns // 1_000
        late_us = wall_us - due_us
        if context.level < CHECKS_GRACE or late_us <= min(_BURST_STEP_US, grace_us(row)):
            return due_us
        first_us, last_us = self.burst.get(0, (0, 0))
        if not first_us <= due_us <= last_us <= wall_us <= last_us + _GAP_US:
            if late_us > _PUNCTUAL_US:
                return due_us
            self.burst[0] = due_us, wall_us
        elif wall_us - last_us > _BURST_STEP_US:
            self.burst[0] = first_us, wall_us
        return wall_us

    def _skip_waiting(self, key: Key, reason: str, context: Context) -> None:
        """Skip a pending tick that has never begun."""
        tick = self.ticks[key]
        del self.pending[key[0], tick.order]
        self._end_grace(tick.order, context)
        self._record(key, replace(tick, state="SKIPPED", finished=wall_of(context), reason=reason), context)

    def _end_grace(self, order: int, context: Context) -> None:
        self.graces.pop(order, None)
        context.cancel(f"grace/{order}")
