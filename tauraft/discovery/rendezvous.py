"""Discovers nodes through a known *rendezvous* node, which tells the nodes of a namespace about each other.

``Rendezvous`` is the server side. Every node has one, which serves any namespace, even one that the node is not a
member of. The server remembers a peer for ``LIFE_S`` after that peer's last request, and returns the peer's addresses
as the transport knows them. The transport has already authenticated the peer's id and, if one is configured, the shared
key.

``RendezvousDiscoverer`` is the client side, which polls the server. If a host name resolves to several nodes, it asks
all of them, because other clients may have asked any one.

Each exchange is one request and one response on a transport stream. As in ``formation.messages``, both are encoded as
msgpack and decoded strictly.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import suppress
from math import inf
from typing import Final

import trio

from tauraft.discovery.discovery import Found, OwnNode, Way
from tauraft.errors import InvalidNamespace, WrongKey
from tauraft.fsm.codecs.codec import CodecError, compile_codec
from tauraft.limits import MAX_TOLD_ADDRESSES
from tauraft.records import dataclass
from tauraft.transport.transport import (
    CONNECT_TIMEOUT_S,
    MessageStream,
    OwnAddress,
    StreamClosed,
    Transport,
    TransportError,
)
from tauraft.util.addresses import is_loopback, meant_peer, plain
from tauraft.util.logs import get_logger
from tauraft.util.names import check_namespace

log = get_logger("tauraft.discovery")

PROTOCOL: Final = "/~rendezvous"  # a namespace cannot contain "~", so this name cannot clash with one
LIFE_S: Final = 180.0
# These limits allow about 20 MB in the worst case. Beyond them, the least recent requests are forgotten.
MOST_NAMESPACES: Final = 2_000
MOST_PEERS: Final = 64
# If two nodes ask at the same moment, the second learns of the first and contacts it within this time.
MEET_S: Final = CONNECT_TIMEOUT_S
_AGAIN_S: Final = LIFE_S / 3


@dataclass(frozen=True, slots=True)
class Ask:
    """A request for the other nodes of ``namespace``. It also registers the sender, so that they can find it."""

    namespace: str


@dataclass(frozen=True, slots=True)
class Seen:
    peer_id: str
    addresses: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Answer:
    peers: tuple[Seen, ...]


_ASK, _ANSWER = compile_codec(Ask), compile_codec(Answer)


class RendezvousWay(Way):
    def __init__(self, node: OwnNode) -> None:
        super().__init__(node)
        self._own = Rendezvous(node.transport, may_join=node.may_join, is_here=node.runs)

    @staticmethod
    def check(way: str) -> str | None:
        kind, colon, place = way.partition(":")
        return f"{kind}:{meant_peer(place)}" if colon else None

    @staticmethod
    def leads_elsewhere(place: str) -> bool:
        return not is_loopback(place)

    def discoverer(self, place: str, namespace: str, keys: Sequence[bytes]) -> RendezvousDiscoverer:
        return RendezvousDiscoverer(place, namespace, self._node.transport, self._own)


class Rendezvous:
    """The rendezvous server. It remembers which peers asked about each namespace, and tells them about each other."""

    def __init__(
        self, transport: Transport, *, may_join: Callable[[str, str], bool], is_here: Callable[[str], bool]
    ) -> None:
        """Start serving rendezvous requests on ``transport``.

        ``may_join(peer_id, namespace)`` returns whether that peer may learn about the others. ``is_here(namespace)``
        returns whether this node runs the namespace.
        """
        self._transport = transport
        self._may_join, self._is_here = may_join, is_here
        # Maps namespace -> peer id -> time of the last request, with the most recent entries last.
        self._asked: dict[str, dict[str, float]] = {}
        transport.serve(PROTOCOL, self.handle)

    async def handle(self, stream: MessageStream) -> None:
        """Answer one rendezvous request from a peer."""
        try:
            ask: Ask = _ASK.decode((await stream.receive())[0])
            check_namespace(ask.namespace)
        except (CodecError, InvalidNamespace) as error:
            log.info("ignoring an invalid rendezvous request from %s: %s", stream.peer_id, error)
            return
        if self._may_join(stream.peer_id, ask.namespace):
            with suppress(StreamClosed):  # the peer did not wait for the answer
                stream.send(_ANSWER.encode(Answer(self.meet(stream.peer_id, ask.namespace))))

    def meet(self, peer_id: str, namespace: str) -> tuple[Seen, ...]:
        """Remember the peer, and return the others that asked for this namespace."""
        now_s = trio.current_time()
        peers = self._asked.pop(namespace, {})
        peers = {one: asked_s for one, asked_s in peers.items() if one != peer_id and now_s - asked_s < LIFE_S}
        others = [Seen(one, self._transport.known_addresses(one)[:MAX_TOLD_ADDRESSES]) for one in reversed(peers)]
        own_id = self._transport.peer_id
        if self._is_here(namespace) and own_id not in (peer_id, *peers):
            others.append(Seen(own_id, self._transport.addresses[:MAX_TOLD_ADDRESSES]))
        # The transport does not know this node's own addresses as a peer's, so this node is listed separately above.
        self._asked[namespace] = peers if peer_id == own_id else {**peers, peer_id: now_s}
        if len(peers) >= MOST_PEERS:
            del self._asked[namespace][next(iter(peers))]
        if len(self._asked) > MOST_NAMESPACES:
            del self._asked[next(iter(self._asked))]
        return tuple(one for one in others if one.addresses)


class RendezvousDiscoverer:
    """Polls the rendezvous nodes at one address for the other nodes of a namespace."""

    name = "rendezvous"

    def __init__(self, address: str, namespace: str, transport: Transport, own: Rendezvous) -> None:
        """Create a discoverer that polls ``address``.

        ``own`` is this node's rendezvous server, which is used directly if ``address`` leads to this node.
        """
        self._address, self._namespace = address, namespace
        self._transport, self._own = transport, own
        self._found: dict[str, Found] = {}
        self._answers = 0
        self._has_complained = False

    @property
    def minimum_s(self) -> float:
        """The number of seconds that a new node must look for other nodes before it may form a cluster.

        This is ``MEET_S`` once the rendezvous server has answered twice, and infinite until then. One answer is not
        enough, because it may omit a node that registered at the same moment.
        """
        return MEET_S if self._answers > 1 else inf

    async def announce(self, peer_id: str, addresses: Sequence[str]) -> None:
        """Do nothing. Each request to the rendezvous already registers this node and its addresses."""

    async def withdraw(self) -> None:
        """Do nothing, because the rendezvous forgets this node ``LIFE_S`` after its last request."""

    def look(self) -> Sequence[Found]:
        return [found for _, found in sorted(self._found.items())]

    async def find(self) -> AsyncIterator[Found]:
        told = set[Found]()
        while True:
            self._answers += await self._ask_all()
            known = self.look()
            for found in known:
                if found not in told:
                    yield found
            told = set(known)
            await trio.sleep(MEET_S if self._answers < 2 else _AGAIN_S)

    async def _ask_all(self) -> bool:
        """Query every node that the address resolves to, and return whether any of them answered."""
        answers: list[tuple[Seen, ...]] = []
        errors: list[Exception] = []

        async def ask(place: str) -> None:
            try:
                answers.append(await self._ask(place))
            except (TransportError, WrongKey, CodecError) as error:
                errors.append(error)

        try:
            places = await self._transport.resolve(self._address)
        except TransportError as error:
            places, errors = (), [error]
        async with trio.open_nursery() as nursery:
            for place in places:
                nursery.start_soon(ask, place)
        if not answers and not self._has_complained:
            self._has_complained = True
            log.warning(
                "%s: the rendezvous at %s does not answer (%s); retrying. Start a node of any namespace at that "
                "address, with the same key_file or encryption_key",
                self._namespace,
                plain(self._address),
                "; ".join(map(str, errors)),
            )
        listed = {seen.peer_id: Found(seen.peer_id, seen.addresses) for seen in sum(answers, ())}
        # A server that has restarted omits live peers, so keep some. Keeping all would mean dialling every former peer.
        unlisted = [(peer_id, found) for peer_id, found in self._found.items() if peer_id not in listed]
        if answers:
            self._found = dict(unlisted[-MOST_PEERS:]) | listed
        return bool(answers)

    async def _ask(self, place: str) -> tuple[Seen, ...]:
        with trio.move_on_after(2 * CONNECT_TIMEOUT_S):
            try:
                stream = await self._transport.connect(PROTOCOL, addresses=(place,))
            except OwnAddress:
                return self._own.meet(self._transport.peer_id, self._namespace)
            try:
                stream.send(_ASK.encode(Ask(self._namespace)))
                answer: Answer = _ANSWER.decode((await stream.receive())[0])
            finally:
                with trio.CancelScope(shield=True):
                    await stream.aclose()
            return answer.peers[: MOST_PEERS + 1]
        raise StreamClosed(f"the rendezvous at {plain(place)} did not answer the request in time")
