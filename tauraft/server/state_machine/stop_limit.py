"""Decides from the state how far a sole member's clean stop may advance the cluster clock (SAFETY 135).

``tauraft.node.downtime`` measures the stop, and checks the conditions that concern the log and the members.
"""

from __future__ import annotations

from tauraft.fsm.declarations.options import FsmOptions
from tauraft.server.state_machine.hold_off import HOLD_OFF, has_holds
from tauraft.server.state_machine.state import State
from tauraft.server.state_machine.timers import KEPT_NS
from tauraft.util.names import is_bundled


def stop_limit_ns(state: State) -> int:
    """Return the latest cluster time to which the next start may advance, or 0 if that clock must stand still."""
    # A client cannot renew its session during the stop, and a cluster in its hold-off cannot meet its rivals.
    if len(state.sessions) or HOLD_OFF in state.system.timer_places:
        return 0
    limit_ns = KEPT_NS - 1
    for (deadline_ns, _), timer in state.system.timers.range(None, (KEPT_NS, 0)):
        fsm = state.fsms.get(timer.fsm)
        if not is_bundled(timer.fsm):
            if fsm is None or has_holds(fsm):
                return 0  # the timer may end a hold, whose owner cannot renew it either
            limit_ns = min(limit_ns, deadline_ns)  # timers with a fixed rate would all catch up
        elif fsm is not None and (awaits := FsmOptions(type(fsm)).timer_awaits_process) and awaits(fsm, timer.key):
            return 0
    return limit_ns
