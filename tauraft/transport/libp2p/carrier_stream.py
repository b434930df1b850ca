"""One stream of a multiplexed connection (``Carrier``): whole, ordered messages in both directions, with flow control.

**Sending** never waits. A small message is sent with the carrier's next flush, ahead of large ones. Any other message
waits for its stream's turn, and is split into fragments (*parts*) if it is larger than ``PART_BYTES``.

**Flow control.** A reader that stops reading must not fill the memory of either side. A sender therefore starts with
``WINDOW_BYTES`` of credit, and gets more as the reader consumes messages. If all earlier messages have been read, a
fragment counts as consumed as soon as it arrives. Without this rule, a message larger than the window could never be
completed. A stream thus buffers at most its window plus one message, and a peer that exceeds its credit is
disconnected. The window grows with the round trip time (``Carrier.window_bytes``), to keep the connection full.

**Closing** ends both directions. Messages sent before the close are delivered, and later ones are dropped.

``read`` and ``write`` present the stream as plain bytes, for protocol negotiation and for tunnelling another
connection.
"""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import trio

from tauraft.limits import MAX_BULK_FRAME_BYTES, MAX_FRAME_BYTES
from tauraft.transport.secure_frames import BrokenRecord
from tauraft.transport.transport import PING_INTERVAL_S, StreamClosed
from tauraft.util.logs import get_logger

if TYPE_CHECKING:
    from tauraft.transport.libp2p.carrier import Carrier

log = get_logger("tauraft.transport.libp2p")

FRAME: Final = struct.Struct("!II")  # the stream's number, and then (kind << 24 | length)
HEAD_BYTES: Final = FRAME.size
SMALL_BYTES: Final = 16 << 10  # messages up to this size are sent ahead of larger ones
PART_BYTES: Final = MAX_BULK_FRAME_BYTES
MIN_PART_BYTES: Final = 16 << 10  # the minimum size of all but the last fragment, which limits the number of fragments
KEPT_WITH_EACH_BYTES: Final = 64  # the memory overhead of each buffered message
WINDOW_BYTES: Final = 2 << 20
# A bulk stream uses only this much of the window, so that little data is ever ahead of another stream's small message.
BULK_AHEAD_BYTES: Final = 256 << 10
# The reader grants credit in steps of this size. The window must exceed it by more than one fragment, or the two sides
# could deadlock.
CREDIT_STEP_BYTES: Final = 128 << 10

# A live peer that grants no credit for this long is considered to have stopped reading.
UNREAD_S: Final = 30.0


class Kind:
    """The kinds of frames on a connection.

    This is not an enum, because looking up an enum member costs as much as a call, and each message needs several
    lookups.
    """

    MESSAGE = 0  # a whole message, or its last fragment
    PART = 1
    CREDIT = 2
    END = 3
    PING = 4  # PING and PONG belong to no stream
    PONG = 5


class CarrierStream:
    """One bidirectional message stream on a multiplexed connection.

    Any number of tasks may send. There must be only one reader, which uses ``run``, ``receive`` or ``read``.
    """

    def __init__(self, carrier: Carrier, number: int) -> None:
        self.carrier = carrier
        self.peer_id = carrier.peer_id  # authenticated by the handshake
        self.number = number
        self.end_reason: str | None = None
        self.queued_bytes = 0  # bytes of messages that wait for this stream's turn
        # How many bytes of small frames the carrier had queued in total after this stream's last small frame. This
        # stream's fragments wait until that many bytes are sent, so that they cannot overtake its small frames.
        self.small_until_bytes = 0
        self.has_turn = False  # the stream is in the carrier's round-robin queue
        self.is_touched = False  # the carrier still has to call ``deliver``
        self.takes_place = False  # counts towards the muxer's limit on streams of non-members
        self.is_of_channel = False  # carries Raft traffic; set before anything is sent
        self.on_part: Callable[[], object] = _nothing  # called whenever a fragment or credit arrives
        self._is_closing = False  # the stream ends once the queued messages are sent
        self._waiting: deque[bytes] = deque()
        self._sent_of_first = 0
        self._credit_bytes = WINDOW_BYTES
        self._beats_without_credit = 0
        self._window_bytes = WINDOW_BYTES  # the receive window
        self._allowed_bytes = WINDOW_BYTES  # the part of the window that the peer has not used
        self._owed_bytes = 0  # the part of the window that was received but not yet returned as credit
        self._parts: list[bytes] = []
        self._parts_bytes = 0
        self._arrived: list[bytes] = []
        self._unread_bytes = 0
        self._kept_bytes = 0  # the unread bytes last reported to the carrier
        self._on_messages: Callable[[list[bytes]], object] | None = None
        self._offered_to: Callable[[list[bytes]], bool] | None = None
        self._is_awaited = False  # ``receive`` is waiting, and no message has arrived for it
        self._changed = trio.Event()

    # Sending.

    def use_for_bulk(self) -> None:
        """Limit the data in flight to ``BULK_AHEAD_BYTES``. Call this before sending anything."""
        self._credit_bytes -= WINDOW_BYTES - BULK_AHEAD_BYTES

    def send(self, message: bytes) -> None:
        """Queue a message for the carrier's next flush, or drop it if the stream has ended.

        The queue is unbounded, so the caller must check ``queued_bytes``.
        """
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
        """Whether a message is queued and there is enough credit to send its next fragment."""
        if not self._waiting:
            return False
        return min(len(self._waiting[0]) - self._sent_of_first, PART_BYTES) + HEAD_BYTES <= self._credit_bytes

    @property
    def is_halfway(self) -> bool:
        return self._sent_of_first > 0

    @property
    def begins_large(self) -> bool:
        """Whether the next fragment is the first of a message that needs several."""
        return not self._sent_of_first and len(self._waiting[0]) > PART_BYTES

    def next_part(self) -> bytes:
        """Remove the next fragment from the queue, and return it as a frame for the carrier to send."""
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
        self._changed.set()  # wakes a waiting ``write``
        if self._is_closing and not self._waiting:
            self._say_end()
        return FRAME.pack(self.number, kind << 24 | len(payload)) + payload

    def _queue(self, size_bytes: int) -> None:
        """Add ``size_bytes``, which may be negative, to the queued byte counts of this stream and its connection."""
        self.queued_bytes += size_bytes
        self.carrier.queued_bytes += size_bytes
        if self.is_of_channel:
            self.carrier.channel_bytes += size_bytes

    def beat(self) -> None:
        """End the stream if the peer has not read from it for ``UNREAD_S`` while messages are waiting to be sent.

        Unsent messages count against a memory limit that all streams share, so they must not wait forever. This method
        is called every ``PING_INTERVAL_S``.
        """
        if not self._waiting or self.wants_turn:
            self._beats_without_credit = 0
            return
        self._beats_without_credit += 1
        if self._beats_without_credit > UNREAD_S / PING_INTERVAL_S:
            log.info("a stream to %s was closed because the peer does not read it", self.peer_id)
            self.end_now("the peer does not read the stream")

    def _ask_for_turn(self) -> None:
        if not self.has_turn and self.wants_turn:
            self.carrier.take_turns(self)

    # Reading.

    def take(self, kind: int, payload: bytes) -> None:
        """Process one frame that the carrier has received. Raises ``BrokenRecord`` if it violates the protocol."""
        if kind <= Kind.PART:
            size = len(payload) + HEAD_BYTES
            self._allowed_bytes -= size
            if self._allowed_bytes < 0:
                raise BrokenRecord("the peer sent more data than its flow control credit allows")
            if self._is_closing:
                return
            self._owed_bytes += size
            if kind == Kind.PART or self._parts:
                if kind == Kind.PART and len(payload) < MIN_PART_BYTES:
                    raise BrokenRecord(f"the peer sent a message fragment below the minimum of {MIN_PART_BYTES} bytes")
                self._parts.append(payload)
                self._parts_bytes += len(payload)
                if self._parts_bytes > MAX_FRAME_BYTES:
                    raise BrokenRecord(
                        f"the peer sent a message that is too large: the limit is {MAX_FRAME_BYTES} bytes"
                    )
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
            self.ended("the peer closed the stream")
        else:
            raise BrokenRecord(f"the peer sent a frame of unknown kind {kind}")

    def deliver(self) -> None:
        """Pass the received messages to the reader. The carrier calls this after each batch of frames."""
        self.is_touched = False
        if self._on_messages is None:
            if not (self._is_awaited and self._arrived and self._is_taken_at_once()):
                self._is_awaited = False
                self._changed.set()
        elif self._arrived:
            messages, self._arrived, self._unread_bytes = self._arrived, [], 0
            try:
                self._on_messages(messages)
            except Exception:  # a failing reader must not affect the connection's other streams
                log.exception("the reader of a stream from %s failed", self.peer_id)
                self.end_now("the stream's reader failed")
        # Skip the bookkeeping in the common case, in which nothing was or is buffered and no credit is due.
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
        """Pass incoming messages to ``on_messages`` until the stream ends, and return the reason why it ended.

        The callback runs in the task that reads the underlying connection (``Carrier``).
        """
        self._on_messages = on_messages
        self.deliver()
        while self.end_reason is None:
            await self._until_changed()
        return self.end_reason

    async def receive(self) -> list[bytes]:
        """Wait for at least one message, and return all that have arrived. Cancelling this call loses nothing.

        Raises ``StreamClosed`` when the stream has ended.
        """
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
        if self._changed.is_set():  # otherwise another task is waiting on the same event
            self._changed = trio.Event()
        await self._changed.wait()

    def _take_arrived(self) -> list[bytes]:
        messages, self._arrived, self._unread_bytes = self._arrived, [], 0
        return messages

    def _settle_and_tell(self) -> None:
        """Update the flow control state, and flush any new credit to the peer.

        Do not call this from the task that reads the connection (``Carrier``). That task uses ``_settle``, and flushes
        once for all streams.
        """
        if self._settle():
            self.carrier.flush()

    def _settle(self) -> bool:
        """Report this stream's buffered bytes to its connection, and grant the peer flow control credit if any is due.

        Return True if a credit frame was queued. The caller must then flush the carrier.
        """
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

    # Closing.

    def close_soon(self) -> None:
        """Close the stream gracefully: stop sending and receiving new messages, but deliver those already queued."""
        if self.end_reason is None and not self._is_closing:
            self._is_closing = True
            if not self._waiting:
                self._say_end()
            self.carrier.flush()

    def end_now(self, reason: str = "this node closed the stream") -> None:
        """Close the stream immediately, discarding both unsent and unread messages."""
        if self.end_reason is None:
            self._say_end(reason)
            self.carrier.flush()
        self._take_arrived()
        self._settle()

    async def finish(self) -> None:
        """Close the stream gracefully, and wait until all queued messages have been written to the socket."""
        self.close_soon()
        while self.end_reason is None:
            await self._until_changed()
        await self.carrier.written()

    def ended(self, reason: str) -> None:
        """Mark the stream as closed by either side, and wake its waiters. Received messages can still be read."""
        self.lose(reason)
        self.wake()

    def lose(self, reason: str) -> None:
        """Mark the stream as ended and discard its unsent messages, without waking its waiters.

        The carrier calls this when the connection ends, and wakes the waiters later.
        """
        if self.end_reason is None:
            self.end_reason = reason
            self.carrier.forget(self)
        self._waiting.clear()
        self._parts, self._parts_bytes = [], 0
        self._queue(-self.queued_bytes)
        self._sent_of_first = 0

    def wake(self) -> None:
        self._changed.set()

    def _say_end(self, reason: str = "this node closed the stream") -> None:
        self.carrier.add(self.number, Kind.END, b"")
        self.ended(reason)

    # The byte stream interface.

    async def read(self, n: int | None = None) -> bytes:
        """Read at most ``n`` bytes from the next message."""
        message = await self.receive_one()
        if n is not None and len(message) > n:
            self._arrived.insert(0, message[n:])
            self._unread_bytes += len(message) - n
            self._settle()
        return message[:n]

    async def write(self, data: bytes) -> None:
        """Send ``data`` as one message. This waits only if the queue is full, so consecutive writes are batched."""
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
    """Do nothing. This is the default for ``CarrierStream.on_part``."""
