"""A third-party plugin, written for 0.10.0, that sets timers on the wall clock and stores the time that they see.

Released code has run this plugin to write the logs in this folder. Do not change what it stores, answers or raises: it
stands for a package that users have installed and that tauraft must keep running.
"""

from __future__ import annotations

from typing import Final

from tauraft.fsm import FSM, Context, Table, applies

ALARMS: Final = "acme.alarms"


class Alarms(FSM, name=ALARMS):
    rung: Table[int, tuple[str, int]]  # revision -> (alarm, wall time)

    @applies
    def wind(self, context: Context, alarm: str, at_ns: int, again_ns: int = 0) -> int:
        """Let an alarm ring at ``at_ns``, and once more at ``again_ns`` unless that is 0. Answer with the wall time."""
        context.schedule(alarm, at_ns, Alarms.ring(alarm, again_ns), clock="wall")
        return context.wall_ns

    @applies
    def ring(self, context: Context, alarm: str, again_ns: int) -> None:
        self.rung[context.revision] = alarm, context.wall_ns
        if again_ns:
            context.schedule(alarm, again_ns, Alarms.ring(alarm, 0), clock="wall")
