"""Reads the stack of a thread or coroutine that another thread is running, without crashing Python 3.11.

Python creates a frame object when code first asks for it. In 3.11, that allocation can start a garbage collection, whose
finalizers let other threads run. If the frame's function returns meanwhile, Python goes on to use freed memory.
``sys._current_frames`` can also deadlock there, because it holds a lock that starting and ending threads need. The
collector is therefore paused while a stack is read. From 3.12 on, it runs only between bytecode instructions.

The stacks are returned as plain values, so they keep none of the other thread's variables alive.
"""

from __future__ import annotations

import gc
import sys
import threading  # noqa: TID251 - the collector's switch is shared by all threads
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import CodeType, FrameType
from typing import Any, NamedTuple

from tauraft.util import forks

_pausing = threading.Lock()  # without it, one reader could resume the collector while another is still reading
_is_paused = False


class Call(NamedTuple):
    """A function call in progress, and the line that it has reached."""

    code: CodeType
    line: int | None
    module: str | None


def stack_of_thread(ident: int) -> list[Call]:
    """Return the calls of the thread with this identifier, innermost first. A thread that has ended has none."""
    calls = []
    with _collector_paused():
        frame = sys._current_frames().get(ident)  # noqa: TID251 - the collector is paused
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
    except (ImportError, AttributeError):
        return False
    if not getattr(sys, "_is_gil_enabled", lambda: True)():
        return False
    thread, exception = ctypes.c_ulong(ident), ctypes.py_object(kind)
    with _collector_paused():
        modules: list[str] = []
        frame = top = sys._current_frames().get(ident)  # noqa: TID251 - the collector is paused
        while frame is not None:
            modules.append(frame.f_globals.get("__name__") or "")
            frame = frame.f_back
        if not is_safe(modules):
            return False
        # The thread may have run on meanwhile. Python can switch threads after a call, but not after a loop has fetched
        # its item, so the thread cannot move between this second look and the sending.
        for frames in iter(sys._current_frames, None):  # noqa: TID251 - the collector is paused
            return ident in frames and frames[ident] is top and send(thread, exception) == 1
    return False


def stack_of_coroutine(coroutine: Any) -> list[Call]:
    """Return the calls of a coroutine and of those that it awaits, innermost first."""
    calls = []
    with _collector_paused():
        while (frame := getattr(coroutine, "cr_frame", None)) is not None:
            calls.append(_call_of(frame))
            coroutine = coroutine.cr_await
    return calls[::-1]


def _call_of(frame: FrameType) -> Call:
    return Call(frame.f_code, frame.f_lineno, frame.f_globals.get("__name__"))


@contextmanager
def _collector_paused() -> Iterator[None]:
    global _is_paused
    if sys.version_info >= (3, 12):
        yield
        return
    with _pausing:
        _is_paused = gc.isenabled()
        try:
            gc.disable()
            yield
        finally:
            _resume_collector()


def _resume_collector() -> None:
    global _is_paused
    if _is_paused:
        gc.enable()
        _is_paused = False


def _forget_readers() -> None:
    """Undo the pause of a thread that was reading a stack during a fork. That thread does not exist in the child."""
    global _pausing
    _pausing = threading.Lock()
    _resume_collector()


forks.in_child(_forget_readers)
