"""Gives plugin code the same available stack depth and ``decimal`` context in every process (SAFETY 53).

How deeply Python code can recurse depends on how deep its caller already is, which differs between the engine's loop, a
test and an application thread. A deeply recursive handler could therefore fail on one replica and succeed on another.
Code that raises ``RecursionError`` is rolled back and run again in a new thread, which starts with an empty stack. The
outcome of that second run is used. It is the same in all processes that have the same Python version and recursion
limit, unless the code ignores the error, or has changed a list or dict in its command during the first run.

A thread's ``decimal`` context comes from the application's settings, and keeps the changes of earlier handlers until
the process restarts. ``decimal`` is imported on first use, because many nodes never need it.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import cache, partial
from typing import Final

from tauraft.util.helper_threads import HelperThread, is_helper_thread

SPARE_FRAMES: Final = 100  # enough to encode and send a message


def run_with_whole_stack[T](run: Callable[[], T]) -> T:
    """Call ``run`` in a new thread, which has an empty stack, and return its result or raise its exception."""
    helper = HelperThread(run, "tauraft-whole-stack")
    helper.start()
    return helper.result()


def follows_recursion_error(error: BaseException) -> bool:
    """Return whether ``error`` was raised while a ``RecursionError`` was being handled, directly or indirectly."""
    seen: set[int] = set()
    # The descriptor bypasses a plugin's own ``__getattribute__``, and ``seen`` ends a chain that it has made circular.
    while id(error) not in seen and (earlier := vars(BaseException)["__context__"].__get__(error)) is not None:
        if issubclass(type(earlier), RecursionError):
            return True
        seen.add(id(error))
        error = earlier
    return False


def has_spare_stack() -> bool:
    """Return whether there is enough stack left to call tauraft's own code from inside the current handler.

    The result is False if a ``RecursionError`` could interrupt that code. It is also always False in a helper
    thread, because only the engine's thread may send messages.
    """
    try:
        _descend(SPARE_FRAMES)
    except RecursionError:
        return False
    return not is_helper_thread()


def _descend(frames: int) -> None:
    if frames:
        _descend(frames - 1)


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
