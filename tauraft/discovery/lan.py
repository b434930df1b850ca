"""Discovers nodes on the local network with multicast DNS. The nodes only need to have the same shared key.

Each node publishes one record per namespace. The service name is a hash of the namespace and the key, and the record
holds the node's peer id and addresses, encrypted with the key. Outsiders can see that a service exists, but not its
namespace or addresses. Records that outsiders publish are ignored. During a key rotation the first key is used to
publish and all keys are used to read, as for connections.

All namespaces of a node share one ``Lan``, which has one set of sockets and one thread that runs zeroconf under
asyncio. zeroconf is never imported or called on the engine thread. The engine publishes the desired state
(``Lan._members``, ``LanDiscoverer._record``) by replacing whole values, and then wakes the thread. The thread passes
decrypted records back with ``TrioToken.run_sync_soon``. It retries after any failure, for example while the network is
not up yet.
"""

from __future__ import annotations

import asyncio
import hmac
from base64 import b32encode
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import suppress
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any, Final

import trio
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from tauraft.discovery.discovery import Found, OwnNode, Way
from tauraft.engine.worker_threads import run_in_thread
from tauraft.limits import MAX_TOLD_ADDRESSES
from tauraft.util.addresses import is_address, split_address
from tauraft.util.host_faults import ShortageLog, is_transient
from tauraft.util.logs import get_logger
from tauraft.util.recent_map import RecentMap

if TYPE_CHECKING:
    from zeroconf import ServiceStateChange, Zeroconf
    from zeroconf.asyncio import AsyncServiceBrowser, AsyncServiceInfo, AsyncZeroconf

log = get_logger("tauraft.discovery")

# How long to search before concluding that no other node exists. This allows for two queries and three announcements
# from each side.
SEARCH_S: Final = 2.5
# The TTL of a record, after which others forget a killed node. zeroconf raises any lower value to 1,125 s.
_LIFE_S: Final = 1_200
_MOST_ADDRESSES_BYTES: Final = 800  # the record must fit into one packet
_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 0.5, 30.0
_NONCE_BYTES: Final = 12


class LanWay(Way):
    needs_key = True

    def __init__(self, node: OwnNode) -> None:
        super().__init__(node)
        self._lan = Lan()
        node.nursery.start_soon(self._lan.run)

    @staticmethod
    def leads_elsewhere(place: str) -> bool:
        return True

    def discoverer(self, place: str, namespace: str, keys: Sequence[bytes]) -> LanDiscoverer:
        return LanDiscoverer(self._lan, namespace, keys)

    def use_keys(self, keys: Sequence[bytes]) -> None:
        self._node.nursery.start_soon(self._lan.use_keys, keys)


class Topic:
    """The mDNS service name and the record encryption for one combination of namespace and key."""

    def __init__(self, namespace: str, key: bytes) -> None:
        def derived(purpose: bytes) -> bytes:
            return hmac.digest(key, b"tauraft lan 1 %b\0%b" % (purpose, namespace.encode()), "sha256")

        # A service name has at most 15 letters and digits, at least one of which is a letter (RFC 6335).
        self.service = f"_t{_letters(derived(b'name'), 14)}._tcp.local."
        self._key = derived(b"record")
        self._cipher = AESGCM(self._key)

    def record_name(self, peer_id: str) -> str:
        return f"{_letters(self._digest(b'peer', peer_id.encode()), 26)}.{self.service}"

    def seal(self, peer_id: str, addresses: Sequence[str]) -> bytes:
        """Encrypt a peer's id and addresses, and return them as the data of a DNS TXT record.

        The record's DNS name is authenticated too, so decryption fails if the data is copied to another peer's record.
        """
        places = list(dict.fromkeys(split_address(address)[0] for address in addresses))[:MAX_TOLD_ADDRESSES]
        while len("\n".join(places)) > _MOST_ADDRESSES_BYTES:
            places.pop()
        plain = "\n".join([peer_id, *places]).encode()
        # Derived from the plaintext, so different records get different nonces.
        nonce = self._digest(b"nonce", plain)[:_NONCE_BYTES]
        sealed = nonce + self._cipher.encrypt(nonce, plain, self.record_name(peer_id).encode())
        parts = [sealed[start : start + 255] for start in range(0, len(sealed), 255)]
        return b"".join(bytes([len(part)]) + part for part in parts)

    def open(self, name: str, text: bytes) -> Found | None:
        """Decrypt TXT record data. Return None if it was encrypted with another key or for another record name."""
        sealed = b""
        while text:
            sealed, text = sealed + text[1 : 1 + text[0]], text[1 + text[0] :]
        if len(sealed) <= _NONCE_BYTES:
            return None
        nonce, rest = sealed[:_NONCE_BYTES], sealed[_NONCE_BYTES:]
        try:
            peer_id, *addresses = self._cipher.decrypt(nonce, rest, name.encode()).decode().split("\n")
        except InvalidTag, UnicodeDecodeError:
            return None
        return Found(peer_id, tuple(filter(is_address, addresses)))

    def _digest(self, purpose: bytes, of: bytes) -> bytes:
        return hmac.digest(self._key, purpose + b"\0" + of, "sha256")


def _letters(digest: bytes, count: int) -> str:
    return b32encode(digest).decode().lower()[:count]


class Lan:
    """Runs multicast DNS in a background thread for all namespaces of a node."""

    def __init__(self, interfaces: Sequence[str] | None = None) -> None:
        """Prepare multicast DNS on the interfaces with the given IP addresses.

        If ``interfaces`` is None, all interfaces are used, including those that come up later.
        """
        self._interfaces = interfaces
        self._members: tuple[LanDiscoverer, ...] = ()
        self._moves = 0  # counts address changes, each of which may mean a new interface
        self._is_ending = False
        # The mDNS thread sets this before it reads the attributes above.
        self._loop: asyncio.AbstractEventLoop | None = None
        self._woken = asyncio.Event()
        self._has_complained = False

    # The following methods run on the engine thread.

    async def run(self) -> None:
        """Run the mDNS thread until cancelled. On cancellation, send goodbye packets, which takes about 0.25 s."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._run_thread)
            try:
                await trio.sleep_forever()
            finally:
                self._is_ending = True
                self.wake()

    async def _run_thread(self) -> None:
        with trio.CancelScope(shield=True):  # the thread exits by itself when ``_is_ending`` is set
            await run_in_thread(lambda: asyncio.run(self._speak()), limiter=trio.CapacityLimiter(1))

    def join(self, discoverer: LanDiscoverer) -> None:
        """Start publishing and browsing for ``discoverer``. This is called again when the node's addresses change."""
        if discoverer in self._members:
            self._moves += 1
        else:
            self._members = (*self._members, discoverer)
        self.wake()

    async def use_keys(self, keys: Sequence[bytes]) -> None:
        for one in self._members:
            await one.use_keys(keys)

    def leave(self, discoverer: LanDiscoverer) -> None:
        self._members = tuple(one for one in self._members if one is not discoverer)
        self.wake()

    def wake(self) -> None:
        if self._loop is not None:
            with suppress(RuntimeError):  # the thread has ended
                self._loop.call_soon_threadsafe(self._woken.set)

    # The following methods run on the mDNS thread.

    async def _speak(self) -> None:
        self._loop = asyncio.get_running_loop()
        pause_s, shortages = _FIRST_PAUSE_S, ShortageLog(log, "look for other nodes on the LAN")
        while not self._is_ending:
            try:
                await self._take_part()
            except Exception as error:  # an OS or zeroconf error must not stop the node
                if is_transient(error):
                    shortages.note(error)
                elif not self._has_complained:
                    self._has_complained = True
                    log.warning(
                        "discovery by lan cannot use the network (%s) and will retry; it needs an interface that "
                        "supports multicast, and UDP port 5353 must not be bound exclusively by another program",
                        error or type(error).__name__,
                    )
                self._woken.clear()
                with suppress(TimeoutError):
                    await asyncio.wait_for(self._woken.wait(), pause_s)
                pause_s = min(pause_s * 2, _LONGEST_PAUSE_S)

    async def _take_part(self) -> None:
        """Publish each registered discoverer's mDNS record and look for other nodes, until shutdown or an error."""
        moves, joined = self._moves, set[LanDiscoverer]()
        zeroconf = self._open()
        goodbyes: list[asyncio.Future[None]] = []
        try:
            while not self._is_ending:
                self._woken.clear()
                members = set(self._members)
                for one in joined - members:
                    goodbyes += await one.end(zeroconf)
                joined = members
                if moves != self._moves:
                    moves = self._moves
                    await zeroconf.async_update_interfaces()
                    for one in members:
                        await one.stop_looking()  # ``follow`` starts browsing again, also on the new interfaces
                for one in members:
                    await one.follow(zeroconf)
                goodbyes = [goodbye for goodbye in goodbyes if not goodbye.done()]
                await self._woken.wait()
        finally:
            for one in joined:
                goodbyes += await one.end(zeroconf)
            await asyncio.gather(*goodbyes, return_exceptions=True)
            await zeroconf.async_close()

    def _open(self) -> AsyncZeroconf:
        from zeroconf import InterfaceChoice, IPVersion
        from zeroconf.asyncio import AsyncZeroconf

        if self._interfaces is not None:
            return AsyncZeroconf(list(self._interfaces))
        try:
            return AsyncZeroconf(InterfaceChoice.All, ip_version=IPVersion.All)
        except OSError:  # this system has no IPv6
            return AsyncZeroconf(InterfaceChoice.All, ip_version=IPVersion.V4Only)


class LanDiscoverer:
    """Discovers the nodes of one namespace through the node's shared ``Lan``."""

    name = "lan"

    def __init__(self, lan: Lan, namespace: str, keys: Sequence[bytes]) -> None:
        """Create a discoverer for ``namespace``. ``keys`` must contain at least one shared key."""
        self._lan, self._namespace = lan, namespace
        self._topics = tuple(Topic(namespace, key) for key in keys)
        self._token: trio.lowlevel.TrioToken | None = None
        self._peer_id = ""
        self._addresses: tuple[str, ...] = ()
        self._record = b""
        self._has_searched = False
        self._found: dict[str, Found] = {}  # keyed by record name
        self._changed = trio.Event()
        # Only the mDNS thread uses these attributes.
        self._published: AsyncServiceInfo | None = None
        self._browsers: list[AsyncServiceBrowser] = []

    # The following methods run on the engine thread.

    @property
    def minimum_s(self) -> float:
        """The number of seconds that a new node must search the LAN before it may form a cluster.

        Time without a working network must not count. The result is therefore infinite until the node has completed a
        search on a working network, and ``SEARCH_S`` afterwards.
        """
        return SEARCH_S if self._has_searched else inf

    async def announce(self, peer_id: str, addresses: Sequence[str]) -> None:
        self._token = trio.lowlevel.current_trio_token()
        self._peer_id, self._addresses = peer_id, tuple(addresses)
        self._record = self._topics[0].seal(peer_id, addresses)
        self._lan.join(self)

    async def use_keys(self, keys: Sequence[bytes]) -> None:
        """Switch to new shared keys, and publish this node's mDNS record again. Call this only after ``announce``."""
        self._topics = tuple(Topic(self._namespace, key) for key in keys)
        await self.announce(self._peer_id, self._addresses)

    async def withdraw(self) -> None:
        self._lan.leave(self)

    def look(self) -> Sequence[Found]:
        return [found for _, found in sorted(self._found.items()) if found.peer_id != self._peer_id]

    async def find(self) -> AsyncIterator[Found]:
        told: dict[str | None, Found] = RecentMap()
        while True:
            changed = self._changed
            for found in self.look():
                if told.get(found.peer_id) != found:
                    told[found.peer_id] = found
                    yield found
            await changed.wait()

    def _heard(self, record: str, found: Found | None) -> None:
        if found is None:
            self._found.pop(record, None)
        else:
            self._found[record] = found
        changed, self._changed = self._changed, trio.Event()
        changed.set()

    def _searched(self) -> None:
        self._has_searched = True

    # The following methods run on the mDNS thread.

    async def follow(self, zeroconf: AsyncZeroconf) -> None:
        """Publish this node's record if it has changed, and start browsing for other nodes if not started yet."""
        from zeroconf.asyncio import AsyncServiceBrowser, AsyncServiceInfo

        record, topic = self._record, self._topics[0]
        name = topic.record_name(self._peer_id)
        if self._published is not None and self._published.name != name:  # the key has changed
            await zeroconf.async_unregister_service(self._published)
            self._published = None
        if self._published is None or self._published.text != record:
            is_new = self._published is None
            self._published = AsyncServiceInfo(
                topic.service, name, port=0, properties=record, server=name, host_ttl=_LIFE_S, other_ttl=_LIFE_S
            )
            if is_new:
                # The name is unique, so there is no need to probe the network for conflicts first.
                await zeroconf.async_register_service(self._published, cooperating_responders=True)
            else:
                await zeroconf.async_update_service(self._published)
        if not self._browsers:
            self._browsers = [
                AsyncServiceBrowser(zeroconf.zeroconf, topic.service, handlers=[partial(self._record_changed, topic)])
                for topic in self._topics
            ]
            asyncio.get_running_loop().call_later(SEARCH_S, self._tell, self._searched)

    async def stop_looking(self) -> None:
        browsers, self._browsers = self._browsers, []
        for browser in browsers:
            await browser.async_cancel()

    async def end(self, zeroconf: AsyncZeroconf) -> list[Any]:
        """Stop browsing and unpublish the record. Return a list with the pending goodbye announcement, if any."""
        await self.stop_looking()
        published, self._published = self._published, None
        return [] if published is None else [await zeroconf.async_unregister_service(published)]

    def _record_changed(
        self, topic: Topic, *, zeroconf: Zeroconf, service_type: str, name: str, state_change: ServiceStateChange
    ) -> None:
        from zeroconf import ServiceInfo, ServiceStateChange

        if state_change is ServiceStateChange.Removed:
            self._tell(self._heard, name, None)
            return
        info = ServiceInfo(service_type, name)
        info.load_from_cache(zeroconf)
        found = topic.open(name, info.text)
        if found is not None:
            self._tell(self._heard, name, found)

    def _tell(self, function: Callable[..., None], *arguments: Any) -> None:
        assert self._token is not None
        self._token.run_sync_soon(function, *arguments)
