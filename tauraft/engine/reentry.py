"""Decides which tasks of a thread may enter a blocking lock with ``reentrant="task"`` again (SAFETY 81).

The lock's handle keeps the threads apart, and counts the acquires. This module only records who acquired each hold.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Hashable, Iterator, Mapping
from contextlib import suppress
from contextvars import ContextVar
from types import FrameType
from typing import Any, Final
from weakref import WeakKeyDictionary, ref

from tauraft.engine.background import asyncio_loop_here
from tauraft.engine.bridge.scopes import has_ended, scope_here

HasBlock = Callable[[FrameType, object], bool]  # whether this frame is inside a ``with`` block of this hold

# The latest hold on each lock that this context has acquired or inherited. A copy of a context can outlive it by far.
_acquired: Final[ContextVar[Mapping[Hashable, ref[Any]]]] = ContextVar("tauraft_reentrant_holds")
# The event loop, if any, and the task or thread that acquired each hold, and how to recognize its blocks.
_origins: Final[WeakKeyDictionary[Any, tuple[object, int, HasBlock]]] = WeakKeyDictionary()


def note_acquired(key: Hashable, hold: object, has_block: HasBlock) -> None:
    """Record that the caller has acquired ``hold``. ``key`` identifies the lock and the thread."""
    _origins[hold] = loop_here(), scope_here(), has_block
    acquired = _acquired.get({})
    if len(acquired).bit_count() == 1:  # pruning at every size would slow down a holder of thousands of locks
        acquired = {other: reference for other, reference in acquired.items() if reference() is not None}
    _acquired.set({**acquired, key: ref(hold)})


def own_holds[H](key: Hashable, newest: H | None) -> Iterator[H]:
    """Yield the holds that the caller may enter again, unless they are released. ``newest`` is the thread's latest.

    The context's hold comes first, so that a task still learns of its loss after another task has acquired the lock.
    """
    reference = _acquired.get({}).get(key)
    if reference is not None and (inherited := reference()) is not None:
        yield inherited
    if newest is not None and _admits_without_context(newest):
        yield newest


def loop_here() -> object:
    """Return an object that identifies the asyncio or trio loop that runs in this thread, or None."""
    if (loop := asyncio_loop_here()) is not None:
        return loop
    with suppress(KeyError, AttributeError, RuntimeError):  # trio is not imported, half imported or not running
        return sys.modules["trio.lowlevel"].current_trio_token()
    return None


def _admits_without_context(hold: object) -> bool:
    loop, acquirer, has_block = _origins[hold]
    if loop is loop_here():
        # Outside a loop, the thread proves nothing, because a worker thread runs the calls of many tasks.
        return _is_called_from_block(hold, has_block) if loop is None else acquirer == scope_here()
    return loop is None or has_ended(acquirer)


def _is_called_from_block(hold: object, has_block: HasBlock) -> bool:
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and not has_block(frame, hold):
        frame = frame.f_back
    return frame is not None
