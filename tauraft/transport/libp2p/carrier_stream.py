"""One stream of a carrier: messages both ways, whole and in their order, with credit.

**Sending** never waits.  A small message goes with the carrier's next flush, before all that is large.  Any other waits for its turn
among the streams, and is cut into parts where it is larger than one.

**Credit.**  A reader that stops reading must not fill the memory of either end.  So a sender may send ``WINDOW_BYTES``, and gets credit for
more as the reader takes what came.  Parts of a message count as taken when they arrive, unless an earlier message waits to be read: else a message
larger than the window would never be whole.  So one stream keeps at most its window and one message here, and whatever its peer sends beyond
its credit ends the connection.  The window grows with the round trip (``Carrier.window_bytes``), as does what must be under way to fill it.

**The end** ends both ways: what was sent before it arrives, what comes after it is dropped.

``read`` and ``write`` are for the negotiation of a stream's protocol, and for what sees bytes and no messages, as another connection within it.
"""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import trio

from tauraft.limits import MAX_BULK_FRAME_BYTES, MAX_FRAME_BYTES
from tauraft.logs import get_logger
from tauraft.transport.secure_frames import BrokenRecord
from tauraft.transport.transport import PING_INTERVAL_S, StreamClosed

if TYPE_CHECKING:
    from tauraft.transport.libp2p.carrier import Carrier

log = get_logger("tauraft.transport.libp2p")

FRAME: Final = struct.Struct("!II")  # the stream's number; kind << 24 | length
HEAD_BYTES: Final = FRAME.size
SMALL_BYTES: Final = 16 << 10  # goes before all that is larger
PART_BYTES: Final = MAX_BULK_FRAME_BYTES
MIN_PART_BYTES: Final = 16 << 10  # of any but the last of a message, so that a message comes in few
KEPT_WITH_EACH_BYTES: Final = 64  # of memory, beside the bytes of a message
WINDOW_BYTES: Final = 2 << 20
# Of it a stream for bulk uses this much, so that little is ever ahead of a small message of another stream.
BULK_AHEAD_BYTES: Final = 256 << 10
# The reader gives credit in steps of this. It is smaller than the window by more than a part, or both ends could wait for each other.
CREDIT_STEP_BYTES: Final = 128 << 10

# A peer that is there and gives no credit for so long does not read.
UNREAD_S: Final = 30.0


class Kind:
    """Of a frame. Not an enum: to look up a member of one costs as much as a call, several times for each message."""

    MESSAGE = 0  # a whole one, or the last part of one
    PART = 1
    CREDIT = 2
    END = 3
    PING = 4  # these two belong to no stream
    PONG = 5


class CarrierStream:
    """For any number of senders and one reader, which is ``run``, ``receive`` or ``read``."""

    def __init__(self, carrier: Carrier, number: int) -> None:
        self.carrier = carrier
        self.peer_id = carrier.peer_id  # proven
        self.number = number
        self.end_reason: str | None = None
        self.queued_bytes = 0  # of messages that wait for their turn
        self.small_until_bytes = 0  # of the carrier's small frames, up to its own last one: its parts go after that
        self.has_turn = False  # the carrier has it among those that want one
        self.is_touched = False  # ``deliver`` is due
        self.takes_place = False  # of those that the muxer has for others than members
        self.is_of_channel = False  # set before anything is sent
        self.on_part: Callable[[], object] = _nothing  # called for each part of a message that comes, and for credit
        self._is_closing = False  # what waits goes, and then the end
        self._waiting: deque[bytes] = deque()
        self._sent_of_first = 0
        self._credit_bytes = WINDOW_BYTES
        self._beats_without_credit = 0
        self._window_bytes = WINDOW_BYTES  # of what comes
        self._allowed_bytes = WINDOW_BYTES  # of it, what the peer has not used
        self._owed_bytes = 0  # of it, what was taken and not yet given back
        self._parts: list[bytes] = []
        self._parts_bytes = 0
        self._arrived: list[bytes] = []
        self._unread_bytes = 0
        self._kept_bytes = 0  # as the carrier knows it
        self._on_messages: Callable[[list[bytes]], object] | None = None
        self._offered_to: Callable[[list[bytes]], bool] | None = None
        self._is_awaited = False  # ``receive`` waits, and nothing has come for it
        self._changed = trio.Event()

    # Sending.

    def use_for_bulk(self) -> None:
        """Before anything is sent."""
        self._credit_bytes -= WINDOW_BYTES - BULK_AHEAD_BYTES

    def send(self, message: bytes) -> None:
        """For the carrier's next flush. The caller watches ``queued_bytes``; after the end it is dropped."""
        if self.end_reason is not None or self._is_closing:
            return
        size = len(message) + HEAD_BYTES
        if size <= SMALL_BYTES and size <= self._credit_bytes and not self._waiting:
            self._credit_bytes -= size
            self.small_until_bytes = self.carrier.add(self.number, Kind.MESSAGE, message)
            return
        self._waiting.append(message)
        self._queue(len(message))
        self._ask_for_turn()

    @property
    def wants_turn(self) -> bool:
        """Something waits, and there is credit for the next part of it."""
        if not self._waiting:
            return False
        return min(len(self._waiting[0]) - self._sent_of_first, PART_BYTES) + HEAD_BYTES <= self._credit_bytes

    @property
    def is_halfway(self) -> bool:
        return self._sent_of_first > 0

    @property
    def begins_large(self) -> bool:
        """The next part is the first of several."""
        return not self._sent_of_first and len(self._waiting[0]) > PART_BYTES

    def next_part(self) -> bytes:
        """The carrier sends it now."""
        message, start = self._waiting[0], self._sent_of_first
        end = start + PART_BYTES
        if end < len(message):
            kind, self._sent_of_first = Kind.PART, end
        else:
            kind, self._sent_of_first = Kind.MESSAGE, 0
            self._waiting.popleft()
        payload = message[start:end]
        self._credit_bytes -= len(payload) + HEAD_BYTES
        self._queue(-len(payload))
        self._changed.set()  # for ``write``
        if self._is_closing and not self._waiting:
            self._say_end()
        return FRAME.pack(self.number, kind << 24 | len(payload)) + payload

    def _queue(self, size_bytes: int) -> None:
        """So much more, or less, waits for its turn."""
        self.queued_bytes += size_bytes
        self.carrier.queued_bytes += size_bytes
        if self.is_of_channel:
            self.carrier.channel_bytes += size_bytes

    def beat(self) -> None:
        """``PING_INTERVAL_S`` have passed. What waits for credit that never comes would take others' room for ever."""
        if not self._waiting or self.wants_turn:
            self._beats_without_credit = 0
            return
        self._beats_without_credit += 1
        if self._beats_without_credit > UNREAD_S / PING_INTERVAL_S:
            log.info("a stream to %s was ended: it does not read what waits there", self.peer_id)
            self.end_now("the other end does not read it")

    def _ask_for_turn(self) -> None:
        if not self.has_turn and self.wants_turn:
            self.carrier.take_turns(self)

    # Reading.

    def take(self, kind: int, payload: bytes) -> None:
        """A frame that the carrier has read. Raises ``BrokenRecord``."""
        if kind <= Kind.PART:
            size = len(payload) + HEAD_BYTES
            self._allowed_bytes -= size
            if self._allowed_bytes < 0:
                raise BrokenRecord("the peer sends beyond its credit")
            if self._is_closing:
                return
            self._owed_bytes += size
            if kind == Kind.PART or self._parts:
                if kind == Kind.PART and len(payload) < MIN_PART_BYTES:
                    raise BrokenRecord("a part of a message is smaller than any that is sent")
                self._parts.append(payload)
                self._parts_bytes += len(payload)
                if self._parts_bytes > MAX_FRAME_BYTES:
                    raise BrokenRecord("a message is too large")
                if kind == Kind.PART:
                    self.on_part()
                    return
                payload = b"".join(self._parts)
                self._parts, self._parts_bytes = [], 0
            self._arrived.append(payload)
            self._unread_bytes += len(payload)
        elif kind == Kind.CREDIT:
            self._credit_bytes += int.from_bytes(payload, "big")
            self._beats_without_credit = 0
            self.on_part()
            self._ask_for_turn()
        elif kind == Kind.END:
            self.ended("the other end closed the stream")
        else:
            raise BrokenRecord(f"a frame of kind {kind} is not known here")

    def deliver(self) -> None:
        """All that came together was taken."""
        self.is_touched = False
        if self._on_messages is None:
            if not (self._is_awaited and self._arrived and self._is_taken_at_once()):
                self._is_awaited = False
                self._changed.set()
        elif self._arrived:
            messages, self._arrived, self._unread_bytes = self._arrived, [], 0
            try:
                self._on_messages(messages)
            except Exception:  # the edge that owns the stream: the others of its connection go on
                log.exception("the reader of a stream from %s failed", self.peer_id)
                self.end_now("its reader has failed")
        # Nearly always, nothing is kept here, before and after this message, and no credit is due.
        if self._arrived or self._parts_bytes != self._kept_bytes or self._owed_bytes >= CREDIT_STEP_BYTES:
            self._settle()

    def offer_to(self, take: Callable[[list[bytes]], bool]) -> None:
        self._offered_to = take

    def _is_taken_at_once(self) -> bool:
        if self._offered_to is None or not self._offered_to(self._arrived):
            return False
        self._take_arrived()
        return True

    async def run(self, on_messages: Callable[[list[bytes]], object]) -> str:
        """Give what arrives to ``on_messages``, in the carrier's task, until the stream ends; returns why."""
        self._on_messages = on_messages
        self.deliver()
        while self.end_reason is None:
            await self._until_changed()
        return self.end_reason

    async def receive(self) -> list[bytes]:
        """What has arrived, at least one message; cancelling loses nothing. Raises ``StreamClosed`` at the end."""
        await self._until_arrived()
        messages = self._take_arrived()
        self._settle_and_tell()
        return messages

    async def receive_one(self) -> bytes:
        await self._until_arrived()
        message = self._arrived.pop(0)
        self._unread_bytes -= len(message)
        self._settle_and_tell()
        return message

    async def _until_arrived(self) -> None:
        while not self._arrived:
            if self.end_reason is not None:
                raise StreamClosed(self.end_reason)
            self._is_awaited = True
            try:
                await self._until_changed()
            finally:
                self._is_awaited = False

    async def _until_changed(self) -> None:
        if self._changed.is_set():  # else somebody else waits for it too
            self._changed = trio.Event()
        await self._changed.wait()

    def _take_arrived(self) -> list[bytes]:
        messages, self._arrived, self._unread_bytes = self._arrived, [], 0
        return messages

    def _settle_and_tell(self) -> None:
        """Outside the carrier's task, which tells all of them at once."""
        if self._settle():
            self.carrier.flush()

    def _settle(self) -> bool:
        """Let the carrier know what is kept here, and the peer what it may send again. True: there is something to tell it."""
        kept_bytes = self._parts_bytes + self._unread_bytes + KEPT_WITH_EACH_BYTES * len(self._arrived)
        if kept_bytes != self._kept_bytes:
            grown, self._kept_bytes = kept_bytes - self._kept_bytes, kept_bytes
            self.carrier.keep(grown)
        if self._owed_bytes < CREDIT_STEP_BYTES or self._arrived or self.end_reason is not None:
            return False
        grown = max(0, self.carrier.window_bytes - self._window_bytes)
        credit, self._owed_bytes = self._owed_bytes + grown, 0
        self._window_bytes += grown
        self._allowed_bytes += credit
        self.carrier.answer(self.number, Kind.CREDIT, credit.to_bytes(4, "big"))
        return True

    # The end.

    def close_soon(self) -> None:
        """Nothing more is said or heard here, but what was sent before arrives."""
        if self.end_reason is None and not self._is_closing:
            self._is_closing = True
            if not self._waiting:
                self._say_end()
            self.carrier.flush()

    def end_now(self, reason: str = "it was closed here") -> None:
        """Also for what waits and was not read."""
        if self.end_reason is None:
            self._say_end(reason)
            self.carrier.flush()
        self._take_arrived()
        self._settle()

    async def finish(self) -> None:
        """As ``close_soon``, and wait until the kernel has it all."""
        self.close_soon()
        while self.end_reason is None:
            await self._until_changed()
        await self.carrier.written()

    def ended(self, reason: str) -> None:
        """Here or there. What has arrived may still be read."""
        self.lose(reason)
        self.wake()

    def lose(self, reason: str) -> None:
        """With the connection, which then wakes those who wait for this stream."""
        if self.end_reason is None:
            self.end_reason = reason
            self.carrier.forget(self)
        self._waiting.clear()
        self._parts, self._parts_bytes = [], 0
        self._queue(-self.queued_bytes)
        self._sent_of_first = 0

    def wake(self) -> None:
        self._changed.set()

    def _say_end(self, reason: str = "it was closed here") -> None:
        self.carrier.add(self.number, Kind.END, b"")
        self.ended(reason)

    # As a way for bytes.

    async def read(self, n: int | None = None) -> bytes:
        """Of one message, at most ``n`` bytes."""
        message = await self.receive_one()
        if n is not None and len(message) > n:
            self._arrived.insert(0, message[n:])
            self._unread_bytes += len(message) - n
            self._settle()
        return message[:n]

    async def write(self, data: bytes) -> None:
        """Waits only where much is queued, so what is written in one go leaves together."""
        self.send(bytes(data))
        self.carrier.flush_later()
        while self.queued_bytes > WINDOW_BYTES:
            await self._until_changed()
        if self.end_reason is not None:
            raise StreamClosed(self.end_reason)

    async def close(self) -> None:
        self.close_soon()
        await trio.lowlevel.checkpoint()

    def get_remote_address(self) -> tuple[str, int] | None:
        return self.carrier.remote_address


def _nothing() -> None:
    """Nobody wants to know."""
