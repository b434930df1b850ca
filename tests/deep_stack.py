"""Calls a function from deep in the stack."""

from __future__ import annotations

from collections.abc import Callable


def below[T](frames: int, run: Callable[[], T]) -> T:
    """Call ``run`` with ``frames`` additional frames on the stack."""
    return run() if frames == 0 else below(frames - 1, run)
