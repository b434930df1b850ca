"""Names the state of a hold, and so decides what this process may still do with it (SAFETY 80 and 81).

======== ============================================================= =========== ====================
State    Meaning                                                       ``check()`` Calls from its block
======== ============================================================= =========== ====================
HELD     The cluster keeps the hold at least until its deadline.       passes      are sent
ENDING   A command that ends it is in flight, or may have run.         fails       are sent
HANDOVER The holder must stop, and the cluster waits for its release.  fails       are sent
LOST     The cluster may have granted it to somebody else.             fails       are refused
RELEASED The holder has ended it deliberately.                         fails       are sent
======== ============================================================= =========== ====================

Only ENDING can return to HELD. The state is derived and never stored, because it depends on the clock, and because
several threads write the facts in ``engine_tenure.py`` without a lock.
"""

from __future__ import annotations

from enum import Enum, auto


class HoldState(Enum):
    HELD = auto()
    ENDING = auto()
    HANDOVER = auto()
    LOST = auto()
    RELEASED = auto()


def state_of(
    *, was_given_up: bool, is_forfeited: bool, has_ended: bool, has_expired: bool, must_stop: bool, may_end: bool
) -> HoldState:
    """Derive a hold's state. The first fact that is true decides.

    - ``was_given_up``: The cluster has run a command that ends the hold, and that was sent before any loss. A renewal
      that it refuses afterwards is no loss.
    - ``is_forfeited``: A loss has been recorded. A later release does not free a block that is still running.
    - ``has_ended``: The handle has released the hold, so its deadline no longer matters.
    - ``has_expired``: The deadline has passed, even if the engine has yet to notice, or the cluster object is closed.
    - ``must_stop``: The signal ``lost`` is set.
    - ``may_end``: A command that ends the hold was sent, and is not known to have had no effect.
    """
    if was_given_up:
        return HoldState.RELEASED
    if is_forfeited:
        return HoldState.LOST
    if has_ended:
        return HoldState.RELEASED
    if has_expired:
        return HoldState.LOST
    if must_stop:
        return HoldState.HANDOVER
    return HoldState.ENDING if may_end else HoldState.HELD
