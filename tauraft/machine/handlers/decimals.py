"""Gives plugin code the same ``decimal`` context in every process (SAFETY 53).

A thread's context comes from the application's settings, and keeps the changes of earlier handlers until the process
restarts. ``decimal`` is imported on first use, because many nodes never need it.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import cache, partial


def standard_decimals() -> AbstractContextManager[object]:
    """Return a context manager whose block runs with a fresh copy of Python's default ``decimal`` settings."""
    return _factory()()


@cache
def _factory() -> Callable[[], AbstractContextManager[object]]:
    import decimal

    # Pass every setting, because the others would come from ``decimal.DefaultContext``, which applications may change.
    standard = decimal.Context(
        prec=28,
        rounding=decimal.ROUND_HALF_EVEN,
        Emin=-999_999,
        Emax=999_999,
        capitals=1,
        clamp=0,
        flags=[],
        traps=[decimal.InvalidOperation, decimal.DivisionByZero, decimal.Overflow],
    )
    return partial(decimal.localcontext, standard)
