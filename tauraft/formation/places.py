"""Tracks the configured addresses that have no peer id: what they resolve to, and which node answers at each."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Container, Iterable, Sequence
from typing import Final

import trio

from tauraft.formation.decide import SilentAddress
from tauraft.records import dataclass
from tauraft.transport.transport import PeerUnreachable
from tauraft.util.addresses import is_name, plain
from tauraft.util.logs import get_logger

log = get_logger("tauraft.formation")

SPEAK_AFTER_S: Final = 3.0  # do not log a wait before this time, because other nodes may just be starting
# Names are resolved repeatedly. A name may gain addresses while hosts start, and the name server may start later than
# this node.
LOOK_UP_AGAIN_S: Final = 2.0
SLOWEST_LOOK_UP_S: Final = 10.0


@dataclass(slots=True)
class ResolvedAddress:
    """One resolved address. ``owner`` is the peer id of the node that answered there, if any has."""

    addresses: tuple[str]
    found_at_s: float
    asked_at_s: float | None = None
    was_tried: bool = False
    owner: str | None = None


class Places:
    """Tracks the addresses at which a starting node looks for other nodes, without knowing their peer ids yet.

    An address may contain a host name. Names are resolved again and again, because DNS may change while hosts start.

    ``age_s`` returns the time since this process started.
    """

    def __init__(
        self, namespace: str, resolve: Callable[[str], Awaitable[Sequence[str]]], age_s: Callable[[], float]
    ) -> None:
        self._namespace, self._resolve, self._age_s = namespace, resolve, age_s
        self._named: dict[str, tuple[str, ...]] = {}  # maps each given address to the addresses it resolves to
        self._places: dict[str, ResolvedAddress] = {}
        self._new_name = trio.Event()
        self._looked_up: set[str] = set()  # names whose first lookup has finished
        self._unknown: set[str] = set()  # names whose failed lookup has already been logged

    def add(self, addresses: Iterable[str]) -> None:
        for address in addresses:
            if is_name(address) and address not in self._named:
                self._new_name.set()
            self._resolved(address, () if is_name(address) else (address,))

    async def look_up_names(self) -> None:
        """Resolve all host names repeatedly, with backoff, until cancelled."""
        pause_s, began_s = LOOK_UP_AGAIN_S, self._age_s()
        while True:
            await self.look_up_once(began_s)
            with trio.move_on_after(pause_s):
                await self._new_name.wait()
                pause_s = LOOK_UP_AGAIN_S
            self._new_name = trio.Event()
            pause_s = min(pause_s * 1.2, SLOWEST_LOOK_UP_S)

    async def look_up_once(self, began_s: float) -> None:
        """Resolve all host names. ``began_s`` is when the search began, so that a brief failure is not logged."""
        async with trio.open_nursery() as tasks:
            for address in self._named:
                if is_name(address):
                    tasks.start_soon(self._look_up, address, began_s)

    async def _look_up(self, address: str, began_s: float) -> None:
        try:
            places = await self._resolve(address)
        except PeerUnreachable as error:
            if self._age_s() - began_s >= SPEAK_AFTER_S and address not in self._unknown:
                self._unknown.add(address)
                log.warning(
                    "%s: %s; retrying. Check that the name is in DNS or in this host's hosts file",
                    self._namespace,
                    error,
                )
        else:
            self._resolved(address, places)
        self._looked_up.add(address)

    def _resolved(self, address: str, places: Sequence[str]) -> None:
        # Keep earlier results, because a restarting host is missing from DNS answers for a while.
        self._named[address] = tuple(dict.fromkeys((*self._named.get(address, ()), *places)))
        for place in places:
            self._places.setdefault(place, ResolvedAddress((place,), self._age_s()))

    def unheard(self, silent_peers: Container[str]) -> list[ResolvedAddress]:
        """Return the places at which no node has answered, or whose node is silent and may have been replaced."""
        places = (place for _, place in sorted(self._places.items()))
        return [place for place in places if place.owner is None or place.owner in silent_peers]

    def was_tried(self, address: str) -> None:
        self._places[address].was_tried = True

    def answered(self, peer_id: str, addresses: Iterable[str]) -> None:
        for address in addresses:
            if address in self._places:
                self._places[address].owner = peer_id

    def nodes_at(self, address: str) -> set[str]:
        """Return the peer ids of the nodes behind a given address or name, and the addresses at which none answered."""
        behind = {place: self._places[place].owner for place in self._named.get(address, ())}
        owners = {owner for owner in behind.values() if owner}
        # A name often has an IPv4 and an IPv6 address for each host, so only one family is counted.
        families = [_family(place) for place, owner in behind.items() if owner] or sorted(map(_family, behind))
        return owners | {place for place, owner in behind.items() if not owner and _family(place) == families[0]} or {
            address
        }

    @property
    def has_names(self) -> bool:
        return any(is_name(address) for address in self._named)

    def silent_places(self) -> list[SilentAddress]:
        """Return each address at which an unknown node may be running, and each name that was not looked up yet.

        A name often has an IPv4 and an IPv6 address for each host, of which only one works. An address that was tried
        is therefore left out if the name's nodes answer only in another address family.
        """
        silent = {}
        for given, places in self._named.items():
            if is_name(given) and given not in self._looked_up:
                silent[given] = SilentAddress(plain(given), is_awaited=True)
            families = {_family(place) for place in places if self._places[place].owner}
            for address in places:
                place = self._places[address]
                if place.owner is None and (not place.was_tried or not families or _family(address) in families):
                    silent[address] = SilentAddress(plain(address), not place.was_tried)
        return list(silent.values())

    def silent(self) -> list[SilentAddress]:
        """Return the given addresses and names behind which no node has answered."""
        silent = []
        for address, places in self._named.items():
            behind = [self._places[place] for place in places]
            if not any(place.owner for place in behind):
                is_awaited = any(not place.was_tried for place in behind)
                silent.append(SilentAddress(plain(address), is_awaited))
        return silent


def _family(address: str) -> str:
    """Return the first protocol of a multiaddr, such as ``ip4``."""
    return address.removeprefix("/").partition("/")[0]
