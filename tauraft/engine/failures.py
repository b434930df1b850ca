"""Converts a ``SystemExit`` or other ``BaseException`` from a user's background function into a normal exception.

No caller waits for background work. Without the conversion, a ``SystemExit`` or a stray ``CancelledError`` would
silently end a task or thread, or stop the application's event loop. A real cancellation, Ctrl-C and exceptions from
signal handlers are not failures of the function, so they propagate unchanged.
"""

from __future__ import annotations

import sys
import traceback
from itertools import pairwise
from types import TracebackType


class AsException:
    """A context manager that re-raises a ``SystemExit`` or similar ``BaseException`` as a ``RuntimeError``.

    Cancellations and interrupts from outside the block propagate unchanged. A worker thread cannot be cancelled or
    interrupted from outside, so pass ``in_worker_thread`` there to convert those exception types too.
    """

    def __init__(self, *, in_worker_thread: bool = False) -> None:
        self._in_worker_thread = in_worker_thread

    def __enter__(self) -> None:
        pass

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is None or isinstance(error, Exception) or (not self._in_worker_thread and _comes_from_outside(error)):
            return
        did = "tried to exit by raising" if isinstance(error, SystemExit | KeyboardInterrupt) else "raised"
        raise RuntimeError(f"the function {did} {in_words(error)}") from error


def in_words(error: BaseException, most_bytes: int = 4_096) -> str:
    """Describe an exception from a user's function in at most ``most_bytes`` of text that can be stored.

    This tolerates a ``__str__`` method that itself raises, since that is application code too.
    """
    kind = type(error).__name__
    try:
        text = str(error)
    except BaseException as worse:
        text = f"str() of the exception raised {type(worse).__name__}"
    words = (f"{kind}: {text}" if text else kind).encode(errors="replace")
    return (words if len(words) <= most_bytes else words[: most_bytes - 3] + b"...").decode(errors="ignore")


def _comes_from_outside(error: BaseException) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return all(isinstance(one, Exception) or _comes_from_outside(one) for one in error.exceptions)
    asyncio, trio = sys.modules.get("asyncio"), sys.modules.get("trio")
    if isinstance(error, getattr(asyncio, "CancelledError", ())):
        assert asyncio is not None
        try:
            return bool(asyncio.current_task().cancelling())
        except RuntimeError, AttributeError:  # no task is running
            return False
    is_in_trio = trio is not None and is_in_trio_task()
    if trio is not None and isinstance(error, trio.Cancelled):
        return is_in_trio and trio.current_effective_deadline() == float("-inf")
    if isinstance(error, GeneratorExit):
        # Closing a coroutine raises ``GeneratorExit`` at its ``await``, so the traceback has no further frame.
        return error.__traceback__ is None or error.__traceback__.tb_next is None
    if isinstance(error, KeyboardInterrupt):
        # trio never delivers Ctrl-C to its system tasks, in which background work runs.
        return not (trio is not None and is_in_trio and trio.lowlevel.currently_ki_protected())
    return is_from_signal_handler(error)


def is_in_trio_task() -> bool:
    import trio

    try:
        trio.lowlevel.current_task()
    except RuntimeError:
        return False
    return True


def is_from_signal_handler(error: BaseException) -> bool:
    """Return whether ``error`` was raised inside a signal handler.

    A signal handler can be recognized in the traceback, because one of its arguments is the frame that it interrupted.
    """
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    return any(
        argument is interrupted
        for interrupted, frame in pairwise(frames)
        for value in frame.f_locals.values()
        for argument in (value if type(value) is tuple else (value,))
    )
