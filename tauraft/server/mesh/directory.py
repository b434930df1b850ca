"""Advertises a member in the application's ``host_discovery=``, and lists the members there. It runs in the host's loop.

The discovery is a ``KadDHT`` or a ``RendezvousDiscovery``, or has the same methods as one of them. This module makes
single requests, and ``discovery`` decides when to repeat them.

In a DHT, a member has two keys. The first is the SHA-256 multihash of Taubyte's protocol id, because that is where
go-libp2p's routing discovery, and therefore Taubyte's client, searches. The second is the name of the namespace, which
is the only key in a discovery that is not a ``KadDHT``.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import islice
from typing import Any, Final, TypeAlias

import trio
from libp2p.kad_dht.kad_dht import KadDHT
from libp2p.kad_dht.provider_store import ProviderStore
from libp2p.peer.id import ID
from libp2p.peer.peerstore import PeerStoreError

from tauraft.limits import MAX_TOLD_ADDRESSES
from tauraft.server.mesh.taubyte.wire import protocol_of
from tauraft.util.addresses import is_wildcard, split_address

# Maps peer ids to their addresses, which have no ``/p2p/`` suffix.
Listing: TypeAlias = dict[str, tuple[str, ...]]

MAX_FOUND: Final = 100
# py-libp2p counts a provider again for each DHT server that lists it, and up to 20 servers store a record.
MAX_RECORDS: Final = 20 * MAX_FOUND
MAX_KEY_BYTES: Final = 80  # Go's DHT servers refuse longer keys
# A DHT lists a stopped member for two days, and each search for a member's addresses walks through the DHT.
ADDRESS_SEARCHES_PER_LOOKUP: Final = 8
_SHA256_MULTIHASH: Final = bytes.fromhex("1220")


def check_discovery(discovery: Any) -> None:
    """Raise ``TypeError`` unless ``discovery`` is None or has the methods of one of the supported kinds."""
    kinds = (("provide", "find_providers"), ("advertise", "find_peers"))
    if discovery is not None and not any(all(hasattr(discovery, name) for name in kind) for kind in kinds):
        raise TypeError(
            "host_discovery must have provide() and find_providers() like a KadDHT, or advertise() and find_peers() "
            f"like a RendezvousDiscovery, got {type(discovery).__name__}"
        )


class Directory:
    """The entries of one namespace in ``discovery``. Its methods raise whatever ``discovery`` raises."""

    def __init__(self, discovery: Any, namespace: str) -> None:
        self._discovery, self._namespace = discovery, namespace
        self._listing: Listing = {}
        self._without_addresses: list[str] = []  # in the order in which their addresses will be searched for
        digest = _SHA256_MULTIHASH + hashlib.sha256(protocol_of(namespace).encode()).digest()
        # Each key is listed as the text that ``KadDHT`` accepts, and as the bytes that it sends.
        self._keys = {namespace: namespace.encode()} if len(namespace.encode()) <= MAX_KEY_BYTES else {}
        self._keys[digest.hex()] = digest

    async def advertise(self) -> bool:
        """Advertise this host. Return False if that must be retried, because the DHT has no peers yet."""
        if not hasattr(self._discovery, "provide"):
            await self._discovery.advertise(self._namespace)
            return True
        names = self._keys if isinstance(self._discovery, KadDHT) else [self._namespace]
        results = [await self._discovery.provide(name) for name in names]
        return all(results)

    async def withdraw(self) -> None:
        if hasattr(self._discovery, "unregister"):
            await self._discovery.unregister(self._namespace)

    async def look_up(self, report: Callable[[Listing], None]) -> None:
        """Find the members, and call ``report`` with all of them. It is called again when more addresses are found."""
        if isinstance(self._discovery, KadDHT):
            await self._look_up_in_dht(report)
        elif hasattr(self._discovery, "find_providers"):
            report(_listing(await self._discovery.find_providers(self._namespace)))
        else:
            report(_listing([peer async for peer in self._discovery.find_peers(self._namespace)]))

    async def _look_up_in_dht(self, report: Callable[[Listing], None]) -> None:
        dht, fresh = self._discovery, []
        # From py-libp2p 0.8.2 on, a DHT with a ``protocol_prefix`` speaks a protocol of its own.
        protocol = {"protocol_id": dht.protocol_id} if hasattr(dht, "protocol_id") else {}

        async def ask_network(key: bytes) -> None:
            # A ``KadDHT`` stops asking the network once its own store has any record for the key, even this member's
            # own. An empty store always asks.
            store = ProviderStore(dht.host, dht.peer_routing, **protocol)
            fresh.extend(await store.find_providers(key, MAX_RECORDS))

        async def find_addresses(peer_id: str) -> None:
            # ``KadDHT.find_peer`` would return the addresses that the host has stored, which may be outdated.
            peer = ID.from_base58(peer_id)
            await dht.peer_routing.find_closest_peers_network(peer.to_bytes())
            with suppress(PeerStoreError):
                self._listing[peer_id] = _places(dht.host.get_peerstore().addrs(peer)[::-1])  # the newest is last
                report(self._listing)

        # If this host is a DHT server, its own store may be the only one that has the records.
        stored = await dht.find_providers(next(iter(self._keys)))
        async with trio.open_nursery() as nursery:
            for key in self._keys.values():
                nursery.start_soon(ask_network, key)
        listed = _listing([*fresh, *stored])
        # A Go server removes private and loopback addresses from provider records, but it does report them to a peer
        # that searches for the provider's id. Until that search is done, the addresses of the last one are used.
        known = {peer_id: places or self._listing.get(peer_id, ()) for peer_id, places in listed.items()}
        connected = {str(peer) for peer in (dht.host.get_id(), *dht.host.get_connected_peers())}
        self._listing = {peer_id: places for peer_id, places in known.items() if places or peer_id in connected}
        report(self._listing)
        missing = [peer_id for peer_id, places in listed.items() if not places and peer_id not in connected]
        async with trio.open_nursery() as nursery:
            for peer_id in self._next_to_search(missing):
                nursery.start_soon(find_addresses, peer_id)

    def _next_to_search(self, missing: list[str]) -> list[str]:
        """Choose the peers whose addresses this lookup searches for: new ones first, and then the others in turn."""
        waiting = [peer_id for peer_id in missing if peer_id not in self._without_addresses]
        waiting += [peer_id for peer_id in self._without_addresses if peer_id in missing]
        chosen = waiting[:ADDRESS_SEARCHES_PER_LOOKUP]
        self._without_addresses = waiting[len(chosen) :] + chosen
        return chosen


def _listing(peers: Sequence[Any]) -> Listing:
    """Merge ``PeerInfo`` objects, which may repeat a peer. The first addresses that are listed for a peer win."""
    listing: Listing = {}
    for peer in peers:
        listing[str(peer.peer_id)] = listing.get(str(peer.peer_id)) or _places(peer.addrs)
    return dict(islice(listing.items(), MAX_FOUND))


def _places(addresses: Sequence[Any]) -> tuple[str, ...]:
    places = dict.fromkeys(split_address(str(address))[0] for address in addresses[:MAX_TOLD_ADDRESSES])
    return tuple(place for place in places if not is_wildcard(place))
