"""Keeps handles working that were written against releases up to 0.3. New code imports ``tauraft.holds``."""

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
