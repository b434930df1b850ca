"""Decides which wall time a plugin sees while the timers of a gap are firing (SAFETY 106).

During such a catch-up, the log entries' wall time is held back, and a ``CatchUp`` command has logged the real time,
the *present*. The present is stored as the deadline of a timer that does nothing. It therefore ends when the entries'
time reaches it, and ``SetWall`` corrects it together with all other timers.

Only the logs of level 7 have that command.
"""

from __future__ import annotations

from typing import Final

from tauraft.server.state_machine.tables import System
from tauraft.server.state_machine.timers import Timers
from tauraft.util.names import SYSTEM, is_bundled

# The values of ``CatchUp.whose`` that are not the name of a plugin.
BUNDLED: Final = ""
THIRD_PARTY: Final = "*"
_PREFIX: Final = "present/"
_OF_BUNDLED: Final = (SYSTEM, _PREFIX + BUNDLED)


class Present:
    """Owns the timers that store the present."""

    def __init__(self, system: System, timers: Timers) -> None:
        self._system, self._timers = system, timers

    def begin(self, whose: str, wall_ns: int, payload: bytes) -> None:
        """Let ``whose`` see ``wall_ns`` until the entries reach it, and then run ``payload``. Call this in a scope."""
        self._timers.schedule(SYSTEM, _PREFIX + whose, wall_ns, payload, "wall")

    def of(self, whose: str) -> int:
        """Return the present that was logged for ``whose``, or 0 if the entries' time has reached it."""
        place = self._system.timer_places.rows.get((SYSTEM, _PREFIX + whose))
        return 0 if place is None else place.deadline_ns

    def seen_by(self, fsm: str, wall_ns: int, *, is_timer: bool = False) -> int:
        """Return the wall time for a command, query or timer of ``fsm``, if the entries' time is ``wall_ns``."""
        if _OF_BUNDLED not in self._system.timer_places.rows:
            return wall_ns
        return max(wall_ns, self.of(BUNDLED if is_bundled(fsm) else THIRD_PARTY), self.of(fsm) if is_timer else 0)
