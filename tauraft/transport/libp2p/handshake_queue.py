"""Decides in which order a listener begins the handshakes of peers that have proven a key (docs/internals/fairness.md).

After a failover, thousands of clients dial at once, and each handshake takes milliseconds. They begin one at a time,
and the event loop serves the open connections in between. An idle listener therefore adds no noticeable delay, and a
busy one begins fewer handshakes.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Final

import trio

# A listener accepts one connection in each pass of the event loop. It begins handshakes less often, so that a crowd
# waits here, where a member can overtake it, and not in the kernel's backlog.
PASSES_BETWEEN: Final = 4


class Priority(IntEnum):
    """How urgently a dialler needs its connection."""

    SPARE = 0  # a client whose session is being served meanwhile
    CLIENT = 1  # any other client, or a peer that states no priority
    NODE = 2  # a member, or a node that wants to become one


class HandshakeQueue:
    """The connections that wait for their handshake.

    Among equals, the newest goes first, because the oldest is the most likely to give up before its handshake is done.
    """

    def __init__(self) -> None:
        # The events that give the connections their turns, oldest first.
        self._waiting: dict[Priority, dict[trio.Event, None]] = {Priority.SPARE: {}, Priority.CLIENT: {}}
        self._current: trio.Event | None = None

    def __len__(self) -> int:
        return sum(map(len, self._waiting.values()))

    async def wait(self, priority: Priority) -> None:
        """Wait until the caller may begin its handshake."""
        if priority is Priority.NODE:
            return
        turn = trio.Event()
        self._waiting[priority][turn] = None
        try:
            if self._current is None:
                self._call_next()
            await turn.wait()
            for _ in range(PASSES_BETWEEN - 1):
                await trio.lowlevel.checkpoint()
        finally:
            self._waiting[priority].pop(turn, None)
            if self._current is turn:
                self._call_next()

    def _call_next(self) -> None:
        self._current = None
        if waiting := self._waiting[Priority.CLIENT] or self._waiting[Priority.SPARE]:
            self._current, _ = waiting.popitem()
            self._current.set()
