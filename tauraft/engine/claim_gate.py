"""Decides whether a queue worker may keep a new item while its application stops (SAFETY 103).

A worker that may not keep an item returns it and waits. It gets no error, because the usual worker logs errors and tries
again at once. It also waits beyond its timeout, because it would take ``QueueEmpty`` to mean that all work is done.

``facade.sigterm`` and ``facade.lifespan`` operate the gate, and closing the cluster object opens it.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

from tauraft.engine.running_blocks import blocks_here, ending_waits

# Shutdown code may be waiting for a worker to get one more item, so it cannot keep items from the workers for ever.
MAX_SHUTDOWN_S: Final = 5.0
# A worker whose claim has a timeout usually checks a stop flag between claims, so the shutdown is waiting for it.
MAX_SHUTDOWN_WITH_TIMEOUT_S: Final = 1.0

_is_shutdown_code: Final = ContextVar("tauraft_is_shutdown_code", default=False)


class ClaimGate:
    """The gate of one cluster object. Any thread, and a signal handler, may use it."""

    def __init__(self) -> None:
        self.is_draining = False
        self._shutdown_began_s = float("-inf")

    def admits_caller(self, now_s: float, *, has_timeout: bool) -> bool:
        """Return whether the calling code may keep an item. Work in progress may, because it could need it to finish."""
        opens_at_s = self._shutdown_began_s + (MAX_SHUTDOWN_WITH_TIMEOUT_S if has_timeout else MAX_SHUTDOWN_S)
        if not self.is_draining and (now_s >= opens_at_s or _is_shutdown_code.get()):
            return True
        blocks = blocks_here()
        return ending_waits(blocks) is not None or any(block.tenure.kind == "claim" for block in blocks)

    def drain(self) -> None:
        self.is_draining = True

    def open(self) -> None:
        self.is_draining, self._shutdown_began_s = False, float("-inf")

    @contextmanager
    def shutdown_code(self, now_s: float) -> Iterator[None]:
        """End the draining. Admit the body and the tasks that it starts at once, and others after a delay."""
        self._shutdown_began_s, self.is_draining = now_s, False
        token = _is_shutdown_code.set(True)
        try:
            yield
        finally:
            _is_shutdown_code.reset(token)
