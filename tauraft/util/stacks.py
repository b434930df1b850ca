"""Reads the stack of a thread or coroutine that another thread is running.

The stacks are returned as plain values, so they keep none of the other thread's variables alive.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from types import CodeType, FrameType
from typing import Any, NamedTuple


class Call(NamedTuple):
    """A function call in progress, and the line that it has reached."""

    code: CodeType
    line: int | None
    module: str | None


def stack_of_thread(ident: int) -> list[Call]:
    """Return the calls of the thread with this identifier, innermost first. A thread that has ended has none."""
    calls = []
    frame = sys._current_frames().get(ident)
    while frame is not None:
        calls.append(_call_of(frame))
        frame = frame.f_back
    return calls


def raise_in_thread(ident: int, kind: type[BaseException], is_safe: Callable[[list[str]], bool]) -> bool:
    """Raise ``kind`` in a thread if ``is_safe`` accepts the modules of its calls, innermost first. Return whether it did.

    A thread that is inside a C function gets the exception when that returns. Without the GIL, or without ``ctypes``,
    nothing is raised.
    """
    try:
        import ctypes

        send = ctypes.pythonapi.PyThreadState_SetAsyncExc
    except ImportError, AttributeError:
        return False
    if not sys._is_gil_enabled():
        return False
    thread, exception = ctypes.c_ulong(ident), ctypes.py_object(kind)
    modules: list[str] = []
    frame = top = sys._current_frames().get(ident)
    while frame is not None:
        modules.append(frame.f_globals.get("__name__") or "")
        frame = frame.f_back
    if not is_safe(modules):
        return False
    # The thread may have run on meanwhile. Python can switch threads after a call, but not after a loop has fetched
    # its item, so the thread cannot move between this second look and the sending.
    for frames in iter(sys._current_frames, None):
        return ident in frames and frames[ident] is top and send(thread, exception) == 1
    return False


def stack_of_coroutine(coroutine: Any) -> list[Call]:
    """Return the calls of a coroutine and of those that it awaits, innermost first."""
    calls = []
    while (frame := getattr(coroutine, "cr_frame", None)) is not None:
        calls.append(_call_of(frame))
        coroutine = coroutine.cr_await
    return calls[::-1]


def _call_of(frame: FrameType) -> Call:
    return Call(frame.f_code, frame.f_lineno, frame.f_globals.get("__name__"))
