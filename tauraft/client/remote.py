"""How a client without a node of its own reaches a cluster: at addresses, over a transport, following the leader.

``AddressHost`` is the ``Host`` of such a client (``tauraft.facade.caller_core``). It starts with the addresses that it was given, and every
replica that it talks to names more: the members in its welcome, the leader when that changes. The leader's known addresses are tried first;
if none answers, all known addresses, in random order.

An address where somebody has another key is passed over. Only if that is so at every address that was given, the user's key must be wrong.

Clients that share a node's data directory use its Unix socket instead: a ``StreamDialer`` over ``transport.local_socket``, which does not
follow the leader.
"""

from __future__ import annotations

from collections.abc import Sequence
from random import Random

import trio

from tauraft.client.connector import Dialer, LinkObserver, Seen, StreamDialer
from tauraft.errors import WrongKey
from tauraft.protocol import LeaderIs, Link, LinkUser
from tauraft.transport.transport import MessageStream, PeerUnreachable, Transport


class AddressHost:
    """Dials ``addresses`` of ``namespace`` over ``transport``; the caller opens and closes the transport."""

    def __init__(self, transport: Transport, namespace: str, addresses: Sequence[str], random: Random) -> None:
        self.fatal_error: BaseException | None = None
        self._has_found = False
        self.has_failed = trio.Event()
        self.seen = Seen()
        self._transport = transport
        self._namespace = namespace
        self._addresses = tuple(addresses)
        self._random = random
        self._with_other_key: set[str] = set()  # addresses where somebody has another key
        self._dialer = _AddressDialer(self)

    @property
    def dialer(self) -> Dialer:
        return self._dialer

    @property
    def unavailable_reason(self) -> str:
        """Why no node has answered yet: a name or port may be mistyped. Empty once one has."""
        return "" if self._has_found else f"no node of {self._namespace} answers at {', '.join(self._addresses)}"

    async def raise_fatal_error(self) -> None:
        """Wait for ``fatal_error``, and raise it. Never returns."""
        await self.has_failed.wait()
        assert self.fatal_error is not None
        raise self.fatal_error

    async def open(self, leader: LeaderIs | None) -> MessageStream:
        stream = await self._open(leader)
        self._has_found = True
        return stream

    async def _open(self, leader: LeaderIs | None) -> MessageStream:
        members = self.seen.members
        if leader is not None and leader.peer_id:
            addresses = leader.addresses or members.get(leader.peer_id, ())
            try:
                return await self._transport.connect(self._namespace, peer_id=leader.peer_id, addresses=addresses)
            except (PeerUnreachable, WrongKey):
                pass  # the leader may have died: any other replica knows the next one
        learned = [address for addresses in members.values() for address in addresses]
        known = list(dict.fromkeys([*self._addresses, *learned]))
        known = [address for address in known if address not in self._with_other_key] or known
        self._random.shuffle(known)
        try:
            return await self._transport.connect(self._namespace, addresses=known)
        except WrongKey as error:
            return await self._ask_one_by_one(known, error)

    async def _ask_one_by_one(self, known: Sequence[str], refusal: WrongKey) -> MessageStream:
        """At one of the addresses somebody has another key. That address may belong to somebody else by now, so try the
        others one by one.
        """
        for address in known:
            try:
                return await self._transport.connect(self._namespace, addresses=[address])
            except WrongKey as error:
                refusal = error
                self._with_other_key.add(address)
            except PeerUnreachable:
                pass
        if not self.seen.members and self._with_other_key.issuperset(self._addresses):
            # With this key, no member of the cluster will ever accept this client.
            self.fatal_error = refusal
            self.has_failed.set()
        raise PeerUnreachable(str(refusal)) from refusal


class _AddressDialer:
    """A stream dialer that notes in ``AddressHost.seen`` what its links say of the cluster."""

    has_choice = True

    def __init__(self, host: AddressHost) -> None:
        self._seen = host.seen
        self._inner = StreamDialer(host.open, has_choice=True)

    async def dial(self, user: LinkUser, leader: LeaderIs | None, nursery: trio.Nursery) -> Link:
        return await self._inner.dial(LinkObserver(user, self._seen), leader, nursery)
