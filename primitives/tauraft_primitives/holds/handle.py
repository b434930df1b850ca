"""Keeps handles working that were written against releases up to 0.3. New code imports ``tauraft.holds``."""

from tauraft.holds import AsyncByName, AsyncHeldBlock, AsyncHold, AsyncOneHeld, next_attempt, take, wait_for

__all__ = ["AsyncByName", "AsyncHeldBlock", "AsyncHold", "AsyncOneHeld", "next_attempt", "take", "wait_for"]
