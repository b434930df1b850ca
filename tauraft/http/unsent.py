"""Bounds the memory that responses use while they wait for a client to read them.

uvicorn would buffer a whole response for as long as the client stays connected. ``PacedResponse`` passes it on in slices
instead, and counts it in the server's ``Backlog`` until the last slice is gone. This applies to every response: pages of
the JSON API, event streams and the console. docs/internals/http.md lists the limits.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from typing import Final, Protocol

from starlette.types import Message, Send

# A response of up to this size is not counted, because the limit on connections bounds the total.
SLICE_BYTES: Final = 64 << 10
MAX_UNSENT_BYTES: Final = 64 << 20
MAX_CALLER_BYTES: Final = 24 << 20
SEND_TIMEOUT_S: Final = 60.0


class Reader(Protocol):
    """The connection to which a response is sent."""

    @property
    def caller(self) -> str:
        """The name under which the connection's unsent bytes are counted."""

    @property
    def is_full(self) -> bool:
        """Whether sending would wait for the client to read."""

    def abort(self) -> None:
        """Close the connection and drop what it has buffered."""


class Backlog:
    """Counts the unsent bytes of one server, and chooses the connections to close when there are too many."""

    def __init__(self) -> None:
        self._sizes: dict[Reader, tuple[str, int]] = {}  # the one that has gone longest without progress comes first
        self._by_caller: Counter[str] = Counter()

    def has_capacity(self, caller: str) -> bool:
        """Return whether ``caller`` may get another large response."""
        return self._by_caller[caller] < MAX_CALLER_BYTES

    def add(self, reader: Reader, size_bytes: int) -> list[Reader]:
        """Count more bytes for ``reader``. Return the connections that must be closed, which are no longer counted.

        They belong to the callers with the most unsent bytes, not counting these new ones. A single response is never too
        large, so ``reader`` itself is not among them.
        """
        caller, before = self._sizes.get(reader, (reader.caller, 0))
        evicted = []
        while self._by_caller.total() + size_bytes > MAX_UNSENT_BYTES:
            others = [one for one in self._sizes if one is not reader]
            if not others:
                break
            evicted.append(max(others, key=lambda one: self._by_caller[self._sizes[one][0]]))
            self.remove(evicted[-1])
        self._sizes[reader] = caller, before + size_bytes
        self._by_caller[caller] += size_bytes
        return evicted

    def note_progress(self, reader: Reader) -> None:
        if reader in self._sizes:
            self._sizes[reader] = self._sizes.pop(reader)

    def remove(self, reader: Reader) -> None:
        if reader in self._sizes:
            caller, size_bytes = self._sizes.pop(reader)
            self._by_caller -= Counter({caller: size_bytes})


class PacedResponse:
    """Sends the ASGI messages of one response no faster than the client reads them.

    Several tasks may send at once. If one is cancelled in the middle of a message, the next one sends the rest first, so
    an event is never cut in two.
    """

    def __init__(self, reader: Reader, backlog: Backlog, send: Send) -> None:
        self._reader, self._backlog, self._send = reader, backlog, send
        self._pending: deque[Message] = deque()
        self._sending = asyncio.Lock()

    async def send(self, message: Message) -> None:
        body = message.get("body", b"")
        if len(body) > SLICE_BYTES:
            for evicted in self._backlog.add(self._reader, len(body)):
                evicted.abort()
            view = memoryview(body)
            for start in range(0, len(body), SLICE_BYTES):
                self._pending.append({**message, "body": view[start : start + SLICE_BYTES], "more_body": True})
            self._pending[-1]["more_body"] = message.get("more_body", False)
        elif self._pending or self._reader.is_full:
            self._pending.append(message)
        else:
            await self._send(message)
            return
        async with self._sending:
            await self._send_pending()

    async def _send_pending(self) -> None:
        while self._pending:
            message = self._pending[0]
            # Closing the connection also ends the wait in ``_send``, which then drops all further messages.
            timer = asyncio.get_running_loop().call_later(SEND_TIMEOUT_S, self._reader.abort)
            try:
                await self._send({**message, "body": bytes(message["body"])} if "body" in message else message)
            finally:
                timer.cancel()
            self._pending.popleft()
            self._backlog.note_progress(self._reader)
            if self._pending:
                await asyncio.sleep(0)  # lets the connection notice that it is closed before more is written to it
        self._backlog.remove(self._reader)
