"""Threads that run one call on behalf of another thread, which waits for it."""

from __future__ import annotations

import contextvars
import threading  # noqa: TID251 - the owner waits for the call, so the order of events does not change
from collections.abc import Callable
from typing import Generic, TypeVar

from tauraft.util.debuggers import hide_from_debuggers

T = TypeVar("T")


class HelperThread(threading.Thread, Generic[T]):
    """Runs ``call`` with a copy of the creating thread's context variables, which include its ``decimal`` context."""

    def __init__(self, call: Callable[[], T], name: str) -> None:
        super().__init__(name=name, daemon=True)
        hide_from_debuggers(self)
        self.owner = acting_thread()
        self._call, self._variables = call, contextvars.copy_context()
        self._results: list[T] = []
        self._errors: list[BaseException] = []

    def run(self) -> None:
        try:
            self._results.append(self._variables.run(self._call))
        except BaseException as error:  # ``result`` raises it again
            self._errors.append(error)

    def result(self) -> T:
        """Wait for the call, and return its result or raise its exception."""
        self.join()
        if self._errors:
            raise self._errors.pop()
        return self._results.pop()


def acting_thread() -> threading.Thread:
    """Return the current thread or, in a ``HelperThread``, the thread that waits for it."""
    thread = threading.current_thread()
    return thread.owner if isinstance(thread, HelperThread) else thread


def is_helper_thread() -> bool:
    return isinstance(threading.current_thread(), HelperThread)
