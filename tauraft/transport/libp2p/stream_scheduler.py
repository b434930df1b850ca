"""Starts and wakes stream tasks in small batches per loop iteration, taking connections in round-robin order.

A peer can open thousands of streams with one packet, and end them with another or by disconnecting. Each stream has a
task, and running all of them in one iteration would block everything else for seconds.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final, NoReturn

import trio

# How many tasks are started or woken per loop iteration, across all connections. This many take a few milliseconds.
TASKS_AT_ONCE: Final = 32


class StreamScheduler:
    """Spreads the wakeups of a node's stream tasks over several loop iterations. ``run`` must be running."""

    def __init__(self) -> None:
        self._due: dict[object, deque[Callable[[], object]]] = {}  # keyed by connection, in round-robin order
        self._has_some = trio.Event()

    def add(self, connection: object, wake: Callable[[], object]) -> None:
        self._due.setdefault(connection, deque()).append(wake)
        self._has_some.set()

    async def run(self) -> NoReturn:
        while True:
            await self._has_some.wait()
            self._has_some = trio.Event()
            while self._due:
                for _ in range(TASKS_AT_ONCE):
                    if self._due:
                        self._wake_next()
                await trio.lowlevel.checkpoint()

    def _wake_next(self) -> None:
        connection = next(iter(self._due))
        waiting = self._due.pop(connection)
        wake = waiting.popleft()
        if waiting:
            self._due[connection] = waiting
        wake()
