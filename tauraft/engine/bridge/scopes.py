"""Decides which task or thread is calling, and whether it has finished.

Each task and thread gets a number, its *scope*, which is never reused and does not keep the task or thread alive.
"""

from __future__ import annotations

import sys
import threading
from contextlib import suppress
from itertools import count
from typing import Any
from weakref import WeakKeyDictionary, WeakValueDictionary

from tauraft.engine.background import asyncio_loop_here

_here = threading.local()
_numbers = count(1)
_task_numbers: WeakKeyDictionary[Any, int] = WeakKeyDictionary()
_scopes: WeakValueDictionary[int, Any] = WeakValueDictionary()  # the task or ``_ThreadLife`` of each number


def task_number() -> int:
    """Return a unique number for the running task. Raises ``RuntimeError`` if no asyncio or trio task is running."""
    task: Any
    if asyncio_loop_here() is not None:
        import asyncio

        task = asyncio.current_task()
        if task is None:
            raise RuntimeError("this must be called from an asyncio task, but was called from an event loop callback")
    elif "trio" not in sys.modules:
        raise RuntimeError(
            "no asyncio or trio loop is running in this thread; call this from async code, or use the sync API"
        )
    else:
        import trio

        task = trio.lowlevel.current_task()
    number = _task_numbers.get(task)
    if number is None:
        number = _task_numbers[task] = next(_numbers)
        _scopes[number] = task
    return number


def thread_number() -> int:
    """Return a unique number for the current thread. Unlike ``threading.get_ident()``, it is never reused."""
    number: int | None = getattr(_here, "number", None)
    if number is None:
        number = _here.number = next(_numbers)
        _scopes[number] = _here.life = _ThreadLife()
    return number


class _ThreadLife:
    """An object that lives exactly as long as its thread, because only a thread-local variable refers to it."""


def has_ended(scope: int) -> bool:
    """Return whether the task or thread with this number has finished."""
    found = _scopes.get(scope)
    if found is None or isinstance(found, _ThreadLife):
        return found is None
    if hasattr(found, "done"):
        return bool(found.done())
    return getattr(found.coro, "cr_frame", True) is None  # a trio task


def scope_here() -> int:
    """Return the unique number of the running task, or of the current thread if no task is running."""
    try:
        return task_number()
    except RuntimeError:
        return thread_number()


def loop_here() -> object:
    """Return an object that identifies the asyncio or trio loop that runs in this thread, or None."""
    if (loop := asyncio_loop_here()) is not None:
        return loop
    with suppress(KeyError, AttributeError, RuntimeError):  # trio is not imported, half imported or not running
        return sys.modules["trio.lowlevel"].current_trio_token()
    return None
