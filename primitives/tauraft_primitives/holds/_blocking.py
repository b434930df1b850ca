# Generated from tauraft_primitives.holds.handle by `python -m tauraft.twin`; change that file, not this one.
"""Keeps handles working that were written against releases up to 0.3. New code imports ``tauraft.holds``."""

from tauraft.holds.blocking import ByName, HeldBlock, Hold, OneHeld, next_attempt, take, wait_for

__all__ = ["ByName", "HeldBlock", "Hold", "OneHeld", "next_attempt", "take", "wait_for"]
