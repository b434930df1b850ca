"""Turns authenticated connections into multiplexed ones (``Carrier``), and manages their keys, heartbeat and limits.

A *muxer* is libp2p's term for the protocol that multiplexes streams on a connection. A node supports only tauraft's
muxers (``MUXERS``). Supporting a standard one such as yamux would add a second code path that any peer could select.

There is one muxer for each protocol version in ``PROTOCOLS``. The listener lists its muxers inside the Noise handshake
(``handshake.py``), so a man in the middle cannot force a downgrade. The dialler then proposes the newest muxer that
both sides support. The list is sent on every connection and is never cached.

A peer with no muxer in common runs another tauraft version, or is not tauraft at all. The node refuses it and logs the
reason. The node also sends an explanation to the peer instead of libp2p's bare "na" (not available), so that the peer's
own error shows it.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Sequence
from operator import itemgetter
from random import Random
from typing import Final, NoReturn

import trio

from tauraft.engine.periodic import next_beat
from tauraft.errors import WrongKey
from tauraft.limits import (
    MAX_CONNECTIONS,
    MAX_STREAMS,
    MAX_UNAUTHENTICATED,
    MAX_UNREAD_BYTES,
    MAX_UNREAD_OF_ONE_BYTES,
    MAX_UNSENT_BYTES,
)
from tauraft.protocol import PROTOCOLS
from tauraft.transport.libp2p.agreement import MUXER_PREFIX, agree, muxer_of
from tauraft.transport.libp2p.carrier import Carrier
from tauraft.transport.libp2p.carrier_stream import CarrierStream
from tauraft.transport.libp2p.guarded_tcp import GuardedStream
from tauraft.transport.libp2p.handshake import NoiseSession
from tauraft.transport.libp2p.negotiation import answer, is_accepted, propose, read_proposal
from tauraft.transport.peer_log import PeerLog
from tauraft.transport.secure_frames import KeyRing
from tauraft.transport.sockets import NO_DESCRIPTORS, is_among_the_last
from tauraft.transport.transport import PING_INTERVAL_S, AnotherRelease, PeerUnreachable
from tauraft.util.logs import get_logger

log = get_logger("tauraft.transport.libp2p")

MUXERS: Final = {muxer_of(protocol): protocol for protocol in PROTOCOLS}  # newest first
_TOLD_PEERS: Final = 1_000
_JOINING_NODES: Final = 4  # few, because even an expired join token makes a peer look like one
_STREAMS_FOR_JOINING: Final = 256  # reserved for nodes that are not members yet
_FEWER_CLIENTS: Final = "close unused clients, or run a node on each host and let that host's programs share it"
SPREAD_S: Final = 10.0  # reconnections are spread over this time, since each takes a few round trips


class Muxer:
    """Creates and tracks the multiplexed connections (carriers) of one node, and enforces their shared limits.

    ``take_stream`` is called for each stream that a peer opens. ``on_wrong_key(peer_id, error)`` is called when an
    incoming or outgoing connection fails because the peer has a different shared key.
    """

    def __init__(
        self,
        ring: KeyRing | None,
        take_stream: Callable[[CarrierStream], object],
        on_wrong_key: Callable[[str, WrongKey], object],
        is_member: Callable[[str], bool] = lambda peer_id: False,
    ) -> None:
        self._carriers: dict[str, list[Carrier]] = {}  # keyed by peer id, oldest first
        self._count = 0  # the number of carriers
        self._unread_bytes = 0  # the total of all carriers
        self._taken = 0  # streams opened by non-members whose handlers have not finished
        self._ring = ring
        self._take_stream = take_stream
        self._on_wrong_key = on_wrong_key
        self.is_member = is_member
        self._told: dict[str, None] = {}  # peers whose refusal has been logged, oldest first
        self.named_limits: dict[str, str] = {}  # for each dialled peer that has turned this node away, its reason
        self.peer_log = PeerLog(log)
        self.scheduler = StreamScheduler()

    async def upgrade(self, session: NoiseSession, raw: object) -> Carrier:
        """Negotiate the muxer and the keys on a Noise ``session`` that runs over ``raw``, and return a ``Carrier``.

        Raises ``AnotherRelease``, ``PeerUnreachable`` or ``WrongKey``.
        """
        peer_id = session.remote_peer
        muxer = await (self._propose(session) if session.is_initiator else self._accept(session))
        guarded = raw if isinstance(raw, GuardedStream) else None
        try:
            agreed = await agree(session, MUXERS[muxer], self._ring, has_socket=guarded is not None)
        except WrongKey as error:
            self._on_wrong_key(peer_id, error)
            raise
        if self._ring is not None and agreed.key_name not in self._ring.names:
            raise PeerUnreachable(
                f"cannot connect to {peer_id}: the handshake used a cluster key that has just been removed from this "
                "node's keys"
            )
        carrier = Carrier(session, peer_id, agreed, guarded, self)
        self.has_begun(carrier)
        if self._ring is not None:
            carrier.peer_is_known()
        return carrier

    async def use_keys(self, ring: KeyRing, random: Random) -> None:
        """Switch to the keys in ``ring``, and close the connections that use any other key.

        A peer that has one of the new keys reconnects, and any other peer stays locked out. Connections to members are
        closed after random delays. If all followers lost their connection to the leader at once, they would start an
        election.
        """
        self._ring = ring
        old = [carrier for carrier in self.carriers() if carrier.key_name not in ring.names]
        due = sorted(
            ((random.uniform(0, SPREAD_S) if self.is_member(one.peer_id) else 0.0, one) for one in old),
            key=itemgetter(0),
        )
        began_s = trio.current_time()
        for after_s, carrier in due:
            await trio.sleep_until(began_s + after_s)
            carrier.end("the connection's shared key is no longer in use")

    async def beat(self, is_client: Callable[[], bool]) -> None:
        """Run the periodic liveness check of all carriers together, so that an idle node wakes only once for them."""
        while True:
            await next_beat(PING_INTERVAL_S)
            self.check_liveness(is_client=is_client())

    def check_liveness(self, *, is_client: bool) -> None:
        for carrier in self.carriers():
            carrier.beat(is_client=is_client)

    def to(self, peer_id: str) -> list[Carrier]:
        """Return the usable connections to ``peer_id``, oldest first."""
        return [carrier for carrier in self._carriers.get(peer_id, ()) if not carrier.is_suspended]

    def peers(self) -> list[str]:
        return sorted(filter(self.to, self._carriers))

    def carriers(self) -> list[Carrier]:
        return [carrier for carriers in self._carriers.values() for carrier in carriers]

    # Called by carriers.

    def has_begun(self, carrier: Carrier) -> None:
        if carrier.is_initiator:
            for older in list(self._carriers.get(carrier.peer_id, ())):
                older.make_way()
        self._carriers.setdefault(carrier.peer_id, []).append(carrier)
        self._count += 1
        self.named_limits.pop(carrier.peer_id, None)

    def has_ended(self, carrier: Carrier) -> None:
        self._count -= 1
        self._unread_bytes -= carrier.kept_bytes
        self._carriers[carrier.peer_id].remove(carrier)
        if not self._carriers[carrier.peer_id]:
            del self._carriers[carrier.peer_id]

    def make_room(self, newcomer: Carrier) -> None:
        """Close one connection if there are too many. Call this when the new connection ``newcomer`` has authenticated.

        Only incoming connections of non-members are closed. This method picks the machine with the most connections,
        then the peer on it with the most, and closes that peer's newest connection. An application that never closes
        its clients therefore loses only its own new connections, and cannot lock out anyone else. Among equals, an idle
        connection is closed first, so that spare links make way for sessions. A few nodes that have not joined yet
        go last, with one connection each.
        """
        count, raw = self._count, newcomer.raw
        if count <= MAX_CONNECTIONS and (raw is None or not is_among_the_last(raw.socket, spare=MAX_UNAUTHENTICATED)):
            return
        hosts = Counter(map(_host_of, self.carriers()))
        of_nodes = (
            found[-1]
            for peer_id, found in self._carriers.items()
            if found[-1].is_from_node and not self.is_member(peer_id)
        )
        joining = list(of_nodes)[-_JOINING_NODES:]
        ranked = sorted(
            (carrier for carrier in self.carriers() if not carrier.is_initiator),
            key=lambda one: (
                one not in joining,
                hosts[_host_of(one)],
                len(self._carriers[one.peer_id]),
                one.is_idle,
                one.began_s,
            ),
            reverse=True,
        )
        greedy = next((carrier for carrier in ranked if not self.is_member(carrier.peer_id)), None)
        if greedy is None:
            return
        host = _host_of(greedy)
        self.peer_log.warning(
            "there are too many connections: %d, and %d of them from %s, so one of those is closed; check whether an "
            "application there fails to close its clients, or else raise `ulimit -n` here",
            count,
            hosts[host],
            host or "a relay",
        )
        of_count = f"has reached its limit of {MAX_CONNECTIONS:,} connections; {_FEWER_CLIENTS}"
        greedy.name_limit(of_count if count > MAX_CONNECTIONS else NO_DESCRIPTORS)
        greedy.flush()
        greedy.end("there are too many connections")

    def admit_stream(self, carrier: Carrier) -> bool:
        """Return whether the peer of ``carrier`` may open another stream, and tell it why not. Members always may."""
        most = MAX_STREAMS + (_STREAMS_FOR_JOINING if carrier.is_from_node else 0)
        if self._taken < most or self.is_member(carrier.peer_id):
            return True
        carrier.name_limit(f"has reached its limit of {MAX_STREAMS:,} network clients; {_FEWER_CLIENTS}")
        return False

    def take_stream(self, stream: CarrierStream) -> None:
        stream.takes_place = not self.is_member(stream.peer_id)
        self._taken += stream.takes_place
        self.scheduler.add(stream.carrier, lambda: self._see_to(stream))

    def _see_to(self, stream: CarrierStream) -> None:
        if stream.carrier.end_reason is None:
            self._take_stream(stream)
        else:  # the connection ended before the stream's handler started
            stream.carrier.seen_to(stream)

    def seen_to(self, stream: CarrierStream) -> None:
        self._taken -= stream.takes_place

    def room_bytes(self) -> int:
        """Return how many more bytes of answers may be queued, across all clients."""
        return MAX_UNSENT_BYTES - sum(carrier.unsent_bytes for carrier in self.carriers())

    def limit_unread(self, carrier: Carrier, size_bytes: int) -> None:
        """Record a change in the unread bytes of the connection ``carrier``, and enforce the limits on unread data.

        Flow control bounds each stream, but many streams together could still buffer too much. A connection is closed
        if it exceeds its own limit. If the total is too high, the connection that buffers the most is closed.
        """
        self._unread_bytes += size_bytes
        if carrier.kept_bytes > MAX_UNREAD_OF_ONE_BYTES:
            self._close_greedy(carrier)
        elif self._unread_bytes > MAX_UNREAD_BYTES:
            self._close_greedy(max(self.carriers(), key=lambda one: one.kept_bytes))

    def _close_greedy(self, carrier: Carrier) -> None:
        self.peer_log.warning(
            "the connection with %s was closed because it has too much unread data (%d bytes)",
            carrier.peer_id,
            carrier.kept_bytes,
        )
        carrier.end("the connection has too much unread data")

    # Negotiating the muxer.

    async def _propose(self, session: NoiseSession) -> str:
        # Propose a muxer even if none is in common, because the refusal lets both sides report the mismatch.
        muxer = next((one for one in MUXERS if one in session.remote_muxers), next(iter(MUXERS)))
        await propose(session, muxer)
        if not await is_accepted(session, muxer):
            raise self._refuse(session, session.remote_muxers, f"does not support the protocol {muxer}")
        return muxer

    async def _accept(self, session: NoiseSession) -> str:
        asked = await read_proposal(session)
        if asked not in MUXERS:
            spoken = " or ".join(MUXERS)
            await answer(session, f"this is a tauraft node, which accepts only tauraft nodes and clients with {spoken}")
            raise self._refuse(session, [asked], f"asks for the protocol {asked[:100]!r} instead of {spoken}")
        await answer(session, asked)
        return asked

    def _refuse(self, session: NoiseSession, muxers: Sequence[str], what: str) -> PeerUnreachable:
        """Log why a peer with these ``muxers`` is refused, and return the error to raise."""
        if not any(muxer.startswith(MUXER_PREFIX) for muxer in muxers):
            return self.refuse_stock_peer(session.remote_peer, session.remote_address, what)
        text = (
            f"runs another version of tauraft: it {what}, which this node uses to talk to other nodes; nothing was "
            "exchanged: install the same version on all nodes and clients"
        )
        return AnotherRelease(self._log_once(session.remote_peer, session.remote_address, text))

    def refuse_stock_peer(self, peer_id: str, address: tuple[str, int] | None, what: str) -> PeerUnreachable:
        """Log that a libp2p peer is refused because it is not tauraft, and return the error to raise."""
        text = (
            f"is a libp2p peer, but not a tauraft node or client with the default connections: it {what}; nothing was "
            "exchanged. If it is a member that uses --libp2p or host=, start this node in the same way"
        )
        return PeerUnreachable(self._log_once(peer_id, address, text))

    def _log_once(self, peer_id: str, address: tuple[str, int] | None, what: str) -> str:
        where = "" if address is None else f" at {address[0]}:{address[1]}"
        text = f"{peer_id}{where} {what}"
        if peer_id not in self._told and self.peer_log.warning("%s", text):
            self._told[peer_id] = None
            if len(self._told) > _TOLD_PEERS:
                del self._told[next(iter(self._told))]
        return text


def _host_of(carrier: Carrier) -> str:
    return "" if carrier.remote_address is None else carrier.remote_address[0]


# Starts and wakes stream tasks in small batches per loop iteration, taking connections in round-robin order.
#
# A peer can open thousands of streams with one packet, and end them with another or by disconnecting. Each stream has a
# task, and running all of them in one iteration would block everything else for seconds.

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
