# Generated from tauraft_primitives.holds.handle by `python -m tauraft.util.twin`; change that file, not this one.
"""Re-exports ``tauraft.holds`` under its old name, for plugins that were written for tauraft 0.3 or earlier."""

from tauraft.holds.blocking import (
    Acquirable as ByName,
    Hold,
    HoldBlock as HeldBlock,
    SingleHoldBlock as OneHeld,
    acquire_hold as take,
    next_attempt,
    wait_for,
)

__all__ = ["ByName", "HeldBlock", "Hold", "OneHeld", "next_attempt", "take", "wait_for"]
