"""How a connection becomes a carrier once both ends are proven, and what all carriers of a node share: its keys, a beat, and their bounds.

A node speaks ``MUXERS`` and nothing else: any other muxer would be a second way of doing the same, which any peer could choose.  There is one
for each of ``PROTOCOLS``, and the dialler proposes the newest that both ends speak.  What the listener speaks it has heard in the Noise
handshake (``library.Noise``), so nobody in between can choose an older one, and nothing of it need be remembered: a peer that comes back
with another release says so.  The first release says nothing there, and speaks the first one.

A peer that has none of them is refused with a sentence that both ends log.  It is also sent in the place of the refusal, so that a
release that does not know it yet has it in the traceback.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from operator import itemgetter
from random import Random
from typing import Any, Final

import trio

from tauraft.engine.beat import next_beat
from tauraft.errors import WrongKey
from tauraft.limits import (
    MAX_CONNECTIONS,
    MAX_STREAMS,
    MAX_UNAUTHENTICATED,
    MAX_UNREAD_BYTES,
    MAX_UNREAD_OF_ONE_BYTES,
    MAX_UNSENT_BYTES,
)
from tauraft.logs import get_logger
from tauraft.protocol import PROTOCOLS
from tauraft.transport.libp2p.agreement import agree, muxer_of
from tauraft.transport.libp2p.carrier import Carrier
from tauraft.transport.libp2p.carrier_stream import CarrierStream
from tauraft.transport.libp2p.guarded_tcp import GuardedStream
from tauraft.transport.libp2p.negotiation import answer, is_accepted, propose, read_proposal
from tauraft.transport.libp2p.turns import Turns
from tauraft.transport.peer_log import PeerLog
from tauraft.transport.secure_frames import KeyRing
from tauraft.transport.sockets import is_among_the_last
from tauraft.transport.transport import PING_INTERVAL_S, AnotherRelease, PeerUnreachable

log = get_logger("tauraft.transport.libp2p")

MUXERS: Final = {muxer_of(protocol): protocol for protocol in PROTOCOLS}  # the newest first
_TOLD_PEERS: Final = 1_000
SPREAD_S: Final = 10.0  # to be connected again takes a few round trips


class Muxer:
    """Of one node.

    ``take_stream`` is called for each stream that a peer opens.  ``on_wrong_key(peer id, error)``: somebody, here or there, has
    dialled one who has another shared key.
    """

    def __init__(
        self,
        ring: KeyRing | None,
        take_stream: Callable[[CarrierStream], object],
        on_wrong_key: Callable[[str, WrongKey], object],
        is_member: Callable[[str], bool] = lambda peer_id: False,
    ) -> None:
        self._carriers: dict[str, list[Carrier]] = {}  # by peer, the oldest first
        self._unread_bytes = 0  # of all of them
        self._taken = 0  # streams that others than members have opened, and that are still being seen to
        self._ring = ring
        self._take_stream = take_stream
        self._on_wrong_key = on_wrong_key
        self._is_member = is_member
        self._told: dict[str, None] = {}  # of whom it was logged that they run another release, the first one first
        self.peer_log = PeerLog(log)
        self.turns = Turns()

    async def upgrade(self, session: Any, raw: object, theirs: Sequence[str] = ()) -> Carrier:
        """``session``: the library's, after its handshake on ``raw``. ``theirs``: what the listener speaks, as it said there.

        Raises ``AnotherRelease`` or ``WrongKey``.
        """
        peer_id = str(session.get_remote_peer())
        try:
            muxer = await (_propose(session, theirs) if session.is_initiator else _accept(session))
        except AnotherRelease as error:
            raise self._told_once(peer_id, session.get_remote_address(), str(error)) from None
        guarded = raw if isinstance(raw, GuardedStream) else None
        try:
            agreed = await agree(session, MUXERS[muxer], self._ring, has_socket=guarded is not None)
        except WrongKey as error:
            self._on_wrong_key(peer_id, error)
            raise
        if self._ring is not None and agreed.key_name not in self._ring.names:
            raise PeerUnreachable(f"the key that {peer_id} and this node had in common was dropped meanwhile")
        carrier = Carrier(session, peer_id, agreed, guarded, self)
        self.has_begun(carrier)
        if self._ring is not None:
            carrier.peer_is_known()
        return carrier

    async def use_keys(self, ring: KeyRing, random: Random) -> None:
        """From now on. Connections that were agreed on with another key end; who is there has one of these, or is to stay out.

        Members' end at different moments: if all followers lost their leader's connection at once, they would elect another one.
        """
        self._ring = ring
        old = [carrier for carrier in self.carriers() if carrier.key_name not in ring.names]
        due = sorted(
            ((random.uniform(0, SPREAD_S) if self._is_member(one.peer_id) else 0.0, one) for one in old),
            key=itemgetter(0),
        )
        began_s = trio.current_time()
        for after_s, carrier in due:
            await trio.sleep_until(began_s + after_s)
            carrier.end("its shared key is not used any more")

    async def beat(self) -> None:
        """For all carriers, so that an idle node wakes once for them."""
        while True:
            await next_beat(PING_INTERVAL_S)
            for carrier in self.carriers():
                carrier.beat()

    def to(self, peer_id: str) -> list[Carrier]:
        """The oldest first."""
        return list(self._carriers.get(peer_id, ()))

    def peers(self) -> list[str]:
        return sorted(self._carriers)

    def carriers(self) -> list[Carrier]:
        return [carrier for carriers in self._carriers.values() for carrier in carriers]

    # Called by carriers.

    def has_begun(self, carrier: Carrier) -> None:
        self._carriers.setdefault(carrier.peer_id, []).append(carrier)

    def has_ended(self, carrier: Carrier) -> None:
        self._unread_bytes -= carrier.kept_bytes
        self._carriers[carrier.peer_id].remove(carrier)
        if not self._carriers[carrier.peer_id]:
            del self._carriers[carrier.peer_id]

    def make_room(self, newcomer: Carrier) -> None:
        """``newcomer`` is authenticated now. Where there are too many connections, one is evicted: the newest of the peer that has most.

        So an application that never closes its clients is refused further ones, and keeps nobody else out.
        """
        count, raw = len(self.carriers()), newcomer.raw
        if count <= MAX_CONNECTIONS and (raw is None or not is_among_the_last(raw.socket, spare=MAX_UNAUTHENTICATED)):
            return
        hosts = Counter(map(_host_of, self.carriers()))
        ranked = sorted(
            (carrier for carrier in self.carriers() if not carrier.is_initiator),
            key=lambda one: (hosts[_host_of(one)], len(self._carriers[one.peer_id]), one.began_s),
            reverse=True,
        )
        greedy = next((carrier for carrier in ranked if not self._is_member(carrier.peer_id)), None)
        if greedy is None:
            return
        host = _host_of(greedy)
        self.peer_log.warning(
            "there are too many connections: %d, and %d of them from %s, which gets no more; "
            "does an application there never close its clients? Else raise `ulimit -n` here",
            count,
            hosts[host],
            host or "a relay",
        )
        greedy.end("there are too many connections")

    def has_place(self, carrier: Carrier) -> bool:
        """For another stream that its peer opens."""
        return self._taken < MAX_STREAMS or self._is_member(carrier.peer_id)

    def take_stream(self, stream: CarrierStream) -> None:
        stream.takes_place = not self._is_member(stream.peer_id)
        self._taken += stream.takes_place
        self.turns.add(stream.carrier, lambda: self._see_to(stream))

    def _see_to(self, stream: CarrierStream) -> None:
        if stream.carrier.end_reason is None:
            self._take_stream(stream)
        else:  # it came and went before its turn
            stream.carrier.seen_to(stream)

    def seen_to(self, stream: CarrierStream) -> None:
        self._taken -= stream.takes_place

    def room_bytes(self) -> int:
        """How much more answers may wait to be sent, to all clients together."""
        return MAX_UNSENT_BYTES - sum(carrier.unsent_bytes for carrier in self.carriers())

    def limit_unread(self, carrier: Carrier, size_bytes: int) -> None:
        """So much more, or less, of ``carrier`` waits to be read. Each stream has its credit, but many could each keep a little."""
        self._unread_bytes += size_bytes
        if carrier.kept_bytes > MAX_UNREAD_OF_ONE_BYTES:
            self._close_greedy(carrier)
        elif self._unread_bytes > MAX_UNREAD_BYTES:
            self._close_greedy(max(self.carriers(), key=lambda one: one.kept_bytes))

    def _close_greedy(self, carrier: Carrier) -> None:
        self.peer_log.warning(
            "the connection with %s was closed: %d bytes of it wait to be read", carrier.peer_id, carrier.kept_bytes
        )
        carrier.end("too much of it waits to be read")

    def _told_once(self, peer_id: str, address: tuple[str, int] | None, what: str) -> AnotherRelease:
        where = "" if address is None else f" at {address[0]}:{address[1]}"
        error = AnotherRelease(f"{peer_id}{where} {what}")
        if peer_id not in self._told and self.peer_log.warning("%s", error):
            self._told[peer_id] = None
            if len(self._told) > _TOLD_PEERS:
                del self._told[next(iter(self._told))]
        return error


def _host_of(carrier: Carrier) -> str:
    return "" if carrier.remote_address is None else carrier.remote_address[0]


def _another_release(what: str) -> AnotherRelease:
    return AnotherRelease(
        f"runs another release of tauraft: it {what}, by which this one talks with other nodes; nothing was exchanged: "
        "install the same release on all nodes and clients"
    )


async def _propose(session: Any, theirs: Sequence[str]) -> str:
    spoken = theirs or [muxer_of(1)]
    # Where nothing is in common, one is proposed all the same: its refusal tells both ends.
    muxer = next((one for one in MUXERS if one in spoken), next(iter(MUXERS)))
    await propose(session, muxer)
    if not await is_accepted(session, muxer):
        raise _another_release(f"does not know {muxer}")
    return muxer


async def _accept(session: Any) -> str:
    asked = await read_proposal(session)
    if asked not in MUXERS:
        spoken = " or ".join(MUXERS)
        await answer(session, f"this node speaks {spoken}: install the release of tauraft that it runs")
        raise _another_release(f"asks for {asked[:100]!r} and not for {spoken}")
    await answer(session, asked)
    return asked
