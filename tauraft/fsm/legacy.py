"""Tells codecs and state machines to behave as the releases before level 3 did.

Those releases failed on some values of types that they had accepted, such as a tuple in a ``Sequence[int] | None``. The
command then failed, and that outcome is part of the cluster's history: an old log must replay to the same state, and
members of an old release must agree with ours during a rolling upgrade. So while a cluster is below level 3, the code
that admits and applies its commands sets ``BELOW_LEVEL_3``, and those few cases fail as they used to.

This is a context variable and not a parameter because handlers reach codecs through their tables and their context.
Only the rare cases read it. Snapshots, watches and clients never set it.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

BELOW_LEVEL_3: Final = ContextVar("tauraft_below_level_3", default=False)


@contextmanager
def at_level(level: int) -> Iterator[None]:
    """Run the block with the behaviour of a cluster at ``level``."""
    token = BELOW_LEVEL_3.set(level < 3)
    try:
        yield
    finally:
        BELOW_LEVEL_3.reset(token)
