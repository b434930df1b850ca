"""The signal ``tick.lost``, in its async and its sync version."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from typing import Any

from tauraft.handle import AsyncHere, AsyncSignal, Here, Signal


class LossSignal(Signal):
    """A ``tick.lost`` that records whether any thread has seen it set, or has a callback that would see it."""

    was_seen = False

    def _seen(self, is_set: bool) -> bool:
        if is_set:
            self.was_seen = True
        return is_set

    def add_callback(self, call: Callable[[], object]) -> None:
        self.was_seen = True
        super().add_callback(call)


class AsyncLossSignal(LossSignal, AsyncSignal):
    """The ``tick.lost`` of an async cluster object, whose jobs can be coroutine functions or plain functions."""

    def wait(self, timeout: float | timedelta | None = None) -> Any:
        """Wait until the signal is set and return True, or return False when ``timeout`` expires.

        In an event loop, await the result. In any other thread, such as that of a plain function, the call blocks.
        """
        return AsyncSignal.wait(self, timeout) if _is_in_event_loop() else Signal.wait(self, timeout)


def _is_in_event_loop() -> bool:
    import asyncio

    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return AsyncHere.scope() != Here.scope()  # they differ in a trio task
    return True
