"""Checks that a leader does nothing but raise the level while that is too low (SAFETY 27)."""

from __future__ import annotations

from tauraft.protocol.system import Activate, Announce, Suspend
from tauraft.server.replica import Replica
from tauraft.server.state_machine import Batch
from tauraft.util.names import SYSTEM


def check_appended(replica: Replica, batch: Batch) -> None:
    machine = replica.machine
    if not replica.roster.is_level_too_low:
        return
    commands = [machine.registry.decode(item[4]) for item in batch.items]
    # A leader that applies no entries may also suspend the plugin that is the cause.
    allowed = (Announce, Suspend) if replica._has_stopped_applying() else Announce
    others = [one for one in commands if not isinstance(one, allowed)]
    assert all(isinstance(one, Activate) and one.fsm_name == SYSTEM for one in others), (
        f"a leader has proposed {others} at level {machine.state.level}"
    )
    if not replica._has_stopped_applying():
        assert batch.skips_timers or not machine.state.timers.is_any_due(batch.now_ns, batch.wall_ns), (
            f"a leader has fired timers at level {machine.state.level}"
        )
