"""Re-exports ``tauraft.holds`` under its old name, for plugins that were written for tauraft 0.3 or earlier."""

from tauraft.holds import (
    AsyncAcquirable as AsyncByName,
    AsyncHold,
    AsyncHoldBlock as AsyncHeldBlock,
    AsyncSingleHoldBlock as AsyncOneHeld,
    acquire_hold as take,
    next_attempt,
    wait_for,
)

__all__ = ["AsyncByName", "AsyncHeldBlock", "AsyncHold", "AsyncOneHeld", "next_attempt", "take", "wait_for"]
