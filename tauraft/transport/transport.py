"""Defines the network interface that the rest of tauraft uses: one-way Raft frames, and streams of commands.

A ``Transport`` connects a node to the network under one authenticated *peer id*. It carries two kinds of traffic:

- A ``Channel`` carries one namespace's one-way Raft frames. A frame may be lost, but never arrives in part, and frames
  that arrive over the same connection are in order. Sending never waits: if the queue is full, ``send`` returns
  ``False`` and drops only that frame. Raft retransmits what is missing, so the transport never retries.
- A ``MessageStream`` is reliable and bidirectional, and carries commands, joins and peer exchange. Either every frame
  arrives in order, or the stream ends with ``StreamClosed`` and the sender does not know which of the last frames
  arrived.

Everything is called in the engine's trio loop, and nothing here is thread-safe. ``sender`` and ``peer_id`` are
authenticated by the transport (libp2p's Noise handshake), and never taken from a frame. The transport does not decide
who is a member or what frames mean. It only rejects the peers that ``Admission`` rejects.

The implementations are ``memory.MemoryNetwork``, for tests and the simulator, and ``libp2p.transport.Libp2pTransport``.
Both pass ``tauraft.testing.check_transport``.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextvars import ContextVar
from types import TracebackType
from typing import Final, Protocol, Self, TypeAlias

from tauraft.keys import Rank
from tauraft.limits import MAX_BULK_FRAME_BYTES, MAX_FRAME_BYTES
from tauraft.protocol import PROTOCOLS

CONNECT_TIMEOUT_S: Final = 2.0
# How long a client's handshake may take once both sides have proven a key. A member needs up to this long for the
# handshakes of a few thousand clients.
HANDSHAKE_TIMEOUT_S: Final = 20.0
# A peer that has sent nothing for this long is considered dead. An idle connection is pinged every ``PING_INTERVAL_S``.
SILENCE_S: Final = 3.0
PING_INTERVAL_S: Final = 1.0

# A task sets this while its dials may wait behind those of other clients. It is no argument of ``Transport.connect``,
# because third-party transports implement that method.
dial_can_wait: Final = ContextVar("dial_can_wait", default=False)


class TransportError(Exception):
    """The base class of the internal errors that transports raise. ``args[0]`` describes the error in one sentence."""


class PeerUnreachable(TransportError):
    """Raised when a stream to a peer could not be opened, which means that nothing was sent."""


class NotAdmitted(PeerUnreachable):
    """Raised when the peer is reachable, but its admission check rejects this node."""


class AnotherRelease(PeerUnreachable):
    """Raised when the peer is reachable, but its tauraft version has no protocol version in common with this node."""


class OwnAddress(PeerUnreachable):
    """Raised when the address that was dialled leads back to this node."""


class LimitReached(PeerUnreachable):
    """Raised when the peer or this process can have no more connections. The message names the limit."""


class StillConnecting(PeerUnreachable):
    """Raised when a peer answers, but too slowly. The handshake continues, and ``wait()`` returns when it has ended."""

    def __init__(self, message: str, wait: Callable[[], Awaitable[object]]) -> None:
        super().__init__(message)
        self.wait = wait


class StreamClosed(TransportError):
    """Raised when a stream has ended. The most recently sent frames may not have arrived."""


class StreamOverloaded(TransportError):
    """Raised when the send queue is full because the peer reads too slowly.

    The frame was not queued, but earlier frames are still being delivered.
    """


class FrameSink(Protocol):
    """The receiver of a channel's frames, normally a replica.

    Its methods are called in the engine's loop, and must neither block nor raise.
    """

    def frames_received(self, sender: str, frames: Sequence[bytes]) -> None: ...

    def peer_closed(self, peer_id: str) -> None:
        """Handle the end or timeout of a peer's stream to this node. This is only a hint that its process has died."""

    def peer_at_work(self, peer_id: str) -> None:
        """Note that a peer is alive, because the peer has just sent or accepted part of a large frame.

        Heartbeats wait behind a large frame, and on a slow connection that can take longer than an election timeout.
        """


class Channel(Protocol):
    """Sends and receives the Raft frames of one namespace. Delivery is one-way and best-effort."""

    def send(self, peer_id: str, frame: bytes, *, bulk: bool = False) -> bool:
        """Queue one frame without waiting. Return False and drop the frame if the queue is full or the peer is unknown.

        The known peers are the members, peers whose addresses were learned, and peers that have sent frames to this
        node.

        Set ``bulk`` for snapshot chunks, which may have at most ``MAX_BULK_FRAME_BYTES``. Bulk frames are paced, and
        are ordered only among themselves. Raises ``ValueError`` if the frame exceeds the size limit.
        """

    def cork(self) -> None:
        """Buffer all further frames until ``flush``, which the caller must call before its next ``await``."""

    def flush(self) -> None:
        """Write out the frames that ``send`` has buffered.

        This normally also happens automatically at the end of the event loop's iteration. After a call of ``cork``, it
        does not, and the caller must call ``flush``.
        """

    def set_members(self, members: Mapping[str, Sequence[str]]) -> None:
        """Set the peers to dial and stay connected to, as a mapping from peer id to known multiaddrs."""

    def is_connected(self, peer_id: str) -> bool:
        """Return whether there is a connection over which frames to ``peer_id`` can be sent now."""

    async def aclose(self) -> None: ...


def protocol_of(stream: MessageStream) -> int:
    """Return the newest version in ``tauraft.protocol.PROTOCOLS`` that both sides of ``stream`` support.

    If the stream has no ``protocol`` attribute, assume the oldest version.
    """
    return getattr(stream, "protocol", PROTOCOLS[-1])


class MessageStream(Protocol):
    """A reliable, bidirectional stream of frames with one peer.

    Any task may send, but only one may receive at a time.
    """

    @property
    def peer_id(self) -> str:
        """The authenticated id of the peer. For a stream over the local socket, this is the id of the local node."""

    @property
    def rank(self) -> Rank:
        """The rank of the key that the peer has proven.

        It is ``Rank.MEMBER`` if no keys are in use, and for local processes that run as this node's user.
        """

    @property
    def is_local(self) -> bool:
        """Whether the peer is a process of the same host and user that is connected through the local socket."""

    @property
    def has_room(self) -> bool:
        """Whether the send queue has capacity. If not, ``send`` rejects most frames until the peer has read more."""

    @property
    def waiting_bytes(self) -> int:
        """The number of bytes that are queued for the peer. It decreases as the peer reads."""

    def send(self, frame: bytes) -> None:
        """Send a frame without waiting.

        Raises ``StreamClosed``, ``StreamOverloaded``, or ``ValueError`` if the frame exceeds the size limit.
        """

    def send_later(self, frame: bytes) -> None:
        """Queue a frame like ``send``, but delay the write so that it is batched with the frames that follow.

        The frame is written with the next ``send``, or after the loop has run all tasks that are ready now.
        """

    async def receive(self) -> list[bytes]:
        """Wait for at least one frame, and return all that have arrived. Cancelling this call loses nothing.

        Raises ``StreamClosed`` when the stream has ended.
        """

    async def aclose(self) -> None:
        """Close the stream, allowing ``CONNECT_TIMEOUT_S`` for queued frames to be written. This is idempotent."""


def offer_to(stream: MessageStream, take: Callable[[list[bytes]], bool]) -> None:
    """Register the callback ``take`` as a shortcut for incoming frames, which saves one loop iteration.

    ``take`` gets the frames that arrive while ``stream.receive`` is waiting. If it returns False, ``receive`` returns
    those frames as usual. A stream without an ``offer_to`` method, such as one from a third-party transport, returns
    all frames from ``receive``.
    """
    if (offer := getattr(stream, "offer_to", None)) is not None:
        offer(take)


StreamHandler: TypeAlias = Callable[[MessageStream], Awaitable[None]]
# Called with (peer id, namespace, action, proven rank), and returns whether the action is allowed. The actions are
# "raft" and "commands".
Admission: TypeAlias = Callable[[str, str, str, Rank], bool]
# Called with (peer id, error) for problems such as a wrong key or a refused peer. The status and doctor report them,
# and ``start()`` raises WrongKey.
ProblemListener: TypeAlias = Callable[[str, Exception], object]


class Transport(Protocol):
    """Connects one node to the network. It runs inside its ``async with`` block, and no task outlives that block."""

    @property
    def peer_id(self) -> str: ...

    @property
    def addresses(self) -> tuple[str, ...]:
        """The concrete multiaddrs, ending in ``/p2p/<peer id>``, at which others can reach this node once it runs."""

    def open_channel(self, namespace: str, sink: FrameSink) -> Channel:
        """Open the Raft channel of ``namespace``, which delivers to ``sink``. Raises ``ValueError`` if one is open."""

    def serve(self, namespace: str, handler: StreamHandler) -> None:
        """Run ``handler`` for every stream that a peer opens to ``namespace``, and close the stream afterwards.

        Calling this again replaces the handler for future streams.
        """

    def stop_serving(self, namespace: str) -> None:
        """Refuse new streams to ``namespace``. Streams that are already open are not affected."""

    async def connect(
        self, namespace: str, *, peer_id: str | None = None, addresses: Sequence[str] = ()
    ) -> MessageStream:
        """Open a stream to ``peer_id``, or to whichever peer answers first at one of ``addresses``.

        ``addresses`` are tried before the known addresses, and the stream's ``peer_id`` identifies the peer that
        answered. Raises ``PeerUnreachable`` within about ``CONNECT_TIMEOUT_S``, ``OwnAddress`` if only this node itself
        is found, and ``WrongKey`` if the peer has a different shared key.
        """

    async def resolve(self, address: str) -> tuple[str, ...]:
        """Resolve an address with a host name to all its current IP addresses.

        Raises ``PeerUnreachable`` on failure.
        """

    def learn(self, peer_id: str, addresses: Sequence[str]) -> None:
        """Record the current addresses of a peer. They are tried before its older addresses."""

    def known_addresses(self, peer_id: str) -> tuple[str, ...]: ...

    def connected_peers(self) -> list[str]:
        """Return the ids of the connected peers, sorted."""

    def use_keys(self, keys: Sequence[bytes]) -> None:
        """Replace the shared keys. Peers that have none of the new keys are disconnected."""

    def on_problem(self, listener: ProblemListener) -> None:
        """Register ``listener`` for connection problems, such as a wrong key. It must neither block nor raise."""

    async def __aenter__(self) -> Self: ...

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool | None: ...


def check_frame(frame: bytes, *, bulk: bool = False) -> None:
    limit = MAX_BULK_FRAME_BYTES if bulk else MAX_FRAME_BYTES
    if len(frame) > limit:
        raise ValueError(f"a frame of {len(frame)} bytes was not sent: the limit is {limit} bytes; send smaller parts")
