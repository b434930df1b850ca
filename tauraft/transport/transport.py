"""What the rest of tauraft asks of a network: one-way frames between replicas, and streams of commands.

A ``Transport`` is a node's presence on the network under one proven *peer id*.  It carries two kinds of traffic:

- A ``Channel`` per namespace: Raft's one-way frames.  A frame may be lost, whole; it is never torn, and of two frames
  that arrive over one connection the first sent comes first.  Sending never waits: a full queue says ``False`` and
  drops that frame alone.  Raft asks again for what it misses, so nothing here is retried.
- ``MessageStream``: both ways and complete, for commands, joins and peer exchange.  Every frame sent before the end
  arrives, in order, or the stream ends with ``StreamClosed`` and the sender does not know which of the last ones did.

Everything is called in the engine's loop (anyio on trio); nothing here is thread-safe.  ``sender`` and ``peer_id`` are
proven by the transport (libp2p's Noise), never claimed by a frame.  The transport decides neither
who is a member nor what frames mean; it refuses whom ``Admission`` refuses.

Implementations: ``memory.MemoryNetwork`` (tests, simulator), ``libp2p.transport.Libp2pTransport``.  All pass
``tauraft.testing.check_transport``.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from types import TracebackType
from typing import Final, Protocol, Self, TypeAlias

from tauraft.keys import Rank
from tauraft.limits import MAX_BULK_FRAME_BYTES, MAX_FRAME_BYTES
from tauraft.protocol import PROTOCOLS

CONNECT_TIMEOUT_S: Final = 2.0
# A peer that was not heard for this long counts as gone; pings go every ``PING_INTERVAL_S`` where nothing else does.
SILENCE_S: Final = 3.0
PING_INTERVAL_S: Final = 1.0


class TransportError(Exception):
    """What this package raises, apart from the public errors. ``args[0]`` is one sentence."""


class PeerUnreachable(TransportError):
    """No stream was opened, so nothing was sent."""


class NotAdmitted(PeerUnreachable):
    """The peer is there, and its ``Admission`` refuses this node."""


class AnotherRelease(PeerUnreachable):
    """The peer is there, and has no protocol in common with this node."""


class OwnAddress(PeerUnreachable):
    """At that address is this node itself."""


class StreamClosed(TransportError):
    """The stream has ended; of the frames sent last, some may not have arrived."""


class StreamOverloaded(TransportError):
    """The peer reads slower than we write: this frame was not taken, earlier ones are under way."""


class FrameSink(Protocol):
    """A replica. Called in the engine's loop; must neither block nor raise."""

    def frames_received(self, sender: str, frames: Sequence[bytes]) -> None: ...

    def peer_closed(self, peer_id: str) -> None:
        """Its stream to us ended, or fell silent: a hint that the process died, nothing more."""

    def peer_at_work(self, peer_id: str) -> None:
        """A part of a large frame has come from it, or it has taken one of ours. Until that frame is through, all later ones wait: on a slow
        connection, longer than an election time-out.
        """


class Channel(Protocol):
    """The Raft traffic of one namespace."""

    def send(self, peer_id: str, frame: bytes, *, bulk: bool = False) -> bool:
        """Queue one frame; never waits. False: the queue is full or the peer unknown, and the frame dropped.

        Known are members, peers whose addresses were learned, and peers that have sent us frames.
        ``bulk``: pieces of snapshots, at most ``MAX_BULK_FRAME_BYTES``; they travel apart, paced, in their own
        order.  Raises ``ValueError`` for a frame over the limit.
        """

    def cork(self) -> None:
        """What is sent from here on waits for ``flush``, which is to follow before the caller awaits."""

    def flush(self) -> None:
        """Hand over now what ``send`` gathered; without it, and not corked, that happens at the end of the loop's turn."""

    def set_members(self, members: Mapping[str, Sequence[str]]) -> None:
        """Peer id -> known multiaddrs: who is dialled, and kept connected."""

    def is_connected(self, peer_id: str) -> bool:
        """Frames sent now have a connection to leave by."""

    async def aclose(self) -> None: ...


def protocol_of(stream: MessageStream) -> int:
    """The newest that both ends speak, of ``tauraft.protocol.PROTOCOLS``: ``stream.protocol``, if its transport says that."""
    return getattr(stream, "protocol", PROTOCOLS[-1])


class MessageStream(Protocol):
    """A stream of frames both ways with one peer. One task receives at a time; any task sends."""

    @property
    def peer_id(self) -> str:
        """Proven; of a stream over the local socket: our own node's."""

    @property
    def rank(self) -> Rank:
        """Of the key that the peer has proven. ``Rank.MEMBER`` where no keys are in use, and for processes of this node's user."""

    @property
    def is_local(self) -> bool:
        """The other end is a process of this host, of the same user, over the local socket."""

    @property
    def has_room(self) -> bool:
        """More may be made ready for the peer. False: it has to read first, and so ``send`` would refuse most frames."""

    @property
    def waiting_bytes(self) -> int:
        """What is still to be sent to the peer. Where nothing is added, this falls as long as the peer reads."""

    def send(self, frame: bytes) -> None:
        """Never waits. Raises ``StreamClosed``, ``StreamOverloaded``, or ``ValueError`` for a frame over the limit."""

    def send_later(self, frame: bytes) -> None:
        """As ``send``, for a frame that others follow. It leaves with the next one, or when the loop has run all tasks that are ready now."""

    async def receive(self) -> list[bytes]:
        """The frames that have arrived, at least one; cancelling loses nothing. Raises ``StreamClosed`` at the end."""

    async def aclose(self) -> None:
        """Frames already sent are given ``CONNECT_TIMEOUT_S`` to leave. Closing twice does nothing."""


def offer_to(stream: MessageStream, take: Callable[[list[bytes]], bool]) -> None:
    """What arrives while ``stream.receive`` waits is offered to ``take``, at once, which saves a pass of the loop. ``receive`` returns what it
    refuses. Streams that have no such method, as others' may, return everything.
    """
    if (offer := getattr(stream, "offer_to", None)) is not None:
        offer(take)


StreamHandler: TypeAlias = Callable[[MessageStream], Awaitable[None]]
# (peer id, namespace, action, the rank that it has proven) -> may it? Actions: "raft", "commands".
Admission: TypeAlias = Callable[[str, str, str, Rank], bool]
# (peer id, what is wrong): a wrong key, a refused peer. For status, doctor and ``start()``, which raises WrongKey.
ProblemListener: TypeAlias = Callable[[str, Exception], object]


class Transport(Protocol):
    """A node on the network, from ``__aenter__`` to ``__aexit__``; no task of it lives outside these."""

    @property
    def peer_id(self) -> str: ...

    @property
    def addresses(self) -> tuple[str, ...]:
        """Where others reach us: concrete multiaddrs ending in ``/p2p/<peer id>``. Known once entered."""

    def open_channel(self, namespace: str, sink: FrameSink) -> Channel:
        """Raises ``ValueError`` when the namespace has one already."""

    def serve(self, namespace: str, handler: StreamHandler) -> None:
        """Run ``handler`` for every stream that others open; the stream is closed when it returns or raises.

        A second call replaces the handler for streams to come.
        """

    def stop_serving(self, namespace: str) -> None:
        """New streams are refused; open ones go on."""

    async def connect(
        self, namespace: str, *, peer_id: str | None = None, addresses: Sequence[str] = ()
    ) -> MessageStream:
        """Open a stream to ``peer_id``, or to whoever of ``addresses`` answers first; the stream says who that is.

        ``addresses`` are tried before known ones. Raises ``PeerUnreachable`` within about ``CONNECT_TIMEOUT_S``
        (``OwnAddress`` where only this node itself is found), and ``WrongKey`` when the peer's shared key is another one.
        """

    async def resolve(self, address: str) -> tuple[str, ...]:
        """Every address behind one that holds a name, as the system's resolver knows them now. Raises ``PeerUnreachable``."""

    def learn(self, peer_id: str, addresses: Sequence[str]) -> None:
        """These are where the peer is now; they are tried before older ones."""

    def known_addresses(self, peer_id: str) -> tuple[str, ...]: ...

    def connected_peers(self) -> list[str]:
        """In the order of their peer ids."""

    def use_keys(self, keys: Sequence[bytes]) -> None:
        """The shared keys from now on; until then, those it was made with. A peer that has none of them is cut off."""

    def on_problem(self, listener: ProblemListener) -> None:
        """Call ``listener`` at every problem from now on. It must neither block nor raise."""

    async def __aenter__(self) -> Self: ...

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool | None: ...


def check_frame(frame: bytes, *, bulk: bool = False) -> None:
    limit = MAX_BULK_FRAME_BYTES if bulk else MAX_FRAME_BYTES
    if len(frame) > limit:
        raise ValueError(f"a frame of {len(frame)} bytes was not sent: the limit is {limit} bytes; send smaller parts")
