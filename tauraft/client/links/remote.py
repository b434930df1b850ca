"""Connects a client that has no node of its own to a cluster at network addresses, and follows the leader.

``AddressHost`` is the ``Host`` of such a client (``tauraft.facade.caller_core``). It starts with the addresses that the
user passed. It learns more from each replica, which names the members in its welcome and reports changes of leader. It
tries the leader's addresses first, and then all known addresses in random order.

If the peer at an address has a different key, that address is skipped. ``WrongKey`` is raised only if the peers at all
of the user's addresses have a different key.

Clients that share a node's data directory use its Unix socket instead, through a ``StreamDialer`` over
``transport.local_socket``. They use this module only while that node does not answer (``detour``).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from random import Random
from typing import TypeAlias

import trio

from tauraft.client.links.connector import Dialer, LinkObserver, Seen, StreamDialer
from tauraft.errors import WrongKey
from tauraft.protocol import LeaderIs, Link, LinkUser
from tauraft.transport.transport import MessageStream, PeerUnreachable, StillConnecting, Transport

# Returns the addresses of the members that a discovery method has found so far.
Find: TypeAlias = Callable[[], Sequence[str]]


class AddressHost:
    """Dials ``addresses`` of ``namespace`` over ``transport``. The caller opens and closes the transport.

    The member ``avoided`` is not dialled, even if others name it as their leader.
    """

    detour = None

    def __init__(
        self,
        transport: Transport,
        namespace: str,
        addresses: Sequence[str],
        random: Random,
        find: Find | None = None,
        *,
        avoided: str = "",
    ) -> None:
        self.fatal_error: BaseException | None = None
        self._has_found = False
        self.has_failed = trio.Event()
        self.seen = Seen()
        self._transport = transport
        self._namespace = namespace
        self._given, self._find = tuple(addresses), find
        self._random = random
        self._avoided = avoided
        self._with_other_key: set[str] = set()  # The addresses whose peers have another key.
        self._dialer = _AddressDialer(self)

    @property
    def _addresses(self) -> tuple[str, ...]:
        return self._given if self._find is None else (*self._given, *self._find())

    @property
    def dialer(self) -> Dialer:
        return self._dialer

    @property
    def unavailable_reason(self) -> str:
        """An error message saying that no node answers at the configured addresses, or "" once a node has answered."""
        if self._has_found:
            return ""
        if not self._addresses:
            return f"no peer of the libp2p host runs a node of {self._namespace}"
        return f"no node of {self._namespace} answers at {', '.join(self._addresses)}"

    async def raise_fatal_error(self) -> None:
        """Wait until ``fatal_error`` is set, and raise it."""
        await self.has_failed.wait()
        assert self.fatal_error is not None
        raise self.fatal_error

    async def open(self, leader: LeaderIs | None) -> MessageStream:
        stream = await self._open(leader)
        self._has_found = True
        return stream

    async def _open(self, leader: LeaderIs | None) -> MessageStream:
        members = {peer_id: found for peer_id, found in self.seen.members.items() if peer_id != self._avoided}
        if leader is not None and leader.peer_id not in ("", self._avoided):
            addresses = leader.addresses or members.get(leader.peer_id, ())
            try:
                return await self._transport.connect(self._namespace, peer_id=leader.peer_id, addresses=addresses)
            except StillConnecting:
                raise  # Only the caller knows whether it can afford to wait.
            except PeerUnreachable, WrongKey:
                pass  # The leader may have died. Any other replica will know the next one.
        learned = [address for addresses in members.values() for address in addresses]
        known = list(dict.fromkeys([*self._addresses, *learned]))
        known = [address for address in known if address not in self._with_other_key] or known
        self._random.shuffle(known)
        try:
            return await self._transport.connect(self._namespace, addresses=known)
        except WrongKey as error:
            return await self._ask_one_by_one(known, error)

    async def _ask_one_by_one(self, known: Sequence[str], refusal: WrongKey) -> MessageStream:
        """Try each address separately, after the node at one of them turned out to have a different shared key.

        That address may have been reassigned to a node of another cluster.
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
            # No member of the cluster will ever accept this client's key.
            self.fatal_error = refusal
            self.has_failed.set()
        raise PeerUnreachable(str(refusal)) from refusal


class _AddressDialer:
    """Dials replicas at network addresses, and records the leader and members they report in ``AddressHost.seen``."""

    has_choice = True

    def __init__(self, host: AddressHost) -> None:
        self._seen = host.seen
        self._inner = StreamDialer(host.open, has_choice=True)

    async def dial(self, user: LinkUser, leader: LeaderIs | None, nursery: trio.Nursery) -> Link:
        return await self._inner.dial(LinkObserver(user, self._seen), leader, nursery)
