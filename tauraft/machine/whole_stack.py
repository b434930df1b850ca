"""Gives plugin code the same available stack depth in every process.

How deeply Python code can recurse depends on how deep its caller already is, which differs between the engine's loop, a
test and an application thread. A deeply recursive handler could therefore fail on one replica and succeed on another.
Code that raises ``RecursionError`` is rolled back and run again in a new thread, which starts with an empty stack. The
outcome of that second run is used, and it is the same everywhere.
"""

from __future__ import annotations

import threading  # noqa: TID251 - a stack of its own is all that is wanted of it, and it is over when this returns
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")


def run_with_whole_stack(run: Callable[[], T]) -> T:
    """Call ``run`` in a new thread, which has an empty stack, and return its result or raise its exception."""
    results: list[T] = []
    errors: list[BaseException] = []

    def body() -> None:
        try:
            results.append(run())
        except BaseException as error:  # raised again below
            errors.append(error)

    thread = threading.Thread(target=body, name="tauraft-whole-stack")
    thread.start()
    thread.join()
    if errors:
        raise errors[0]
    return results[0]
