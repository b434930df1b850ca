"""Below cluster level 8, the timers of the wall clock share one queue, which fires after that of the cluster clock.

The leaders of those levels spread its timers over entries by holding the entries' wall time back.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from tauraft.server.state_machine import levels
from tauraft.server.state_machine.tables import TimerRow

if TYPE_CHECKING:
    from tauraft.server.state_machine.state import State


def take_shared_wall_timer(state: State) -> TimerRow | None:
    """Remove and return the earliest due timer of that queue. There is none from level 8 on."""
    return state.timers.take_due("wall", state.wall_ns) if state.level < levels.QUEUES_BY_PLUGIN else None
