"""Remembers the addresses of peers, the order in which to try them, and how long to wait between attempts.

Addresses are kept newest first, and one that fails moves to the end. A peer that restarted on another port is therefore
found on the first attempt once its new address is known. This module does no I/O, and ``Backoff`` takes its source of
randomness as a parameter.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from random import Random

from tauraft.limits import MAX_KNOWN_PEERS, MAX_TOLD_ADDRESSES
from tauraft.transport.transport import PeerUnreachable
from tauraft.util.addresses import split_address
from tauraft.util.recent_map import RecentMap


class AddressBook:
    """Maps peer ids to their addresses, stored as multiaddrs without ``/p2p/...``.

    Beyond ``MAX_KNOWN_PEERS``, the oldest peer for which ``is_needed`` returns False is forgotten.
    """

    def __init__(self, is_needed: Callable[[str], bool] = lambda peer_id: False) -> None:
        self._is_needed = is_needed
        self._places: dict[str, tuple[str, ...]] = {}  # the most recently updated peer is last
        self._owners: dict[str, str] = RecentMap()

    def learn(self, peer_id: str, addresses: Sequence[str]) -> bool:
        """Move ``addresses`` to the front of the peer's list, and return whether any of them is new."""
        known = self._places.get(peer_id, ())
        # An address that contains a different peer id cannot reach this peer.
        named = [split_address(address) for address in addresses]
        places = [place for place, owner in named if owner in (None, peer_id)]
        if not places:
            return False
        self._places.pop(peer_id, None)
        self._places[peer_id] = tuple(dict.fromkeys((*places, *known)))[:MAX_TOLD_ADDRESSES]
        if len(self._places) > MAX_KNOWN_PEERS:
            del self._places[next((one for one in self._places if not self._is_needed(one)), peer_id)]
        return any(place not in known for place in places)

    def met(self, place: str, peer_id: str) -> None:
        """Record that ``peer_id`` answered at ``place``, an address that was dialled without a peer id."""
        self._owners[place] = peer_id

    def owner(self, place: str) -> str | None:
        return self._owners.get(place)

    def places(self, peer_id: str) -> tuple[str, ...]:
        return self._places.get(peer_id, ())

    def addresses(self, peer_id: str) -> tuple[str, ...]:
        return tuple(f"{place}/p2p/{peer_id}" for place in self.places(peer_id))

    def failed(self, peer_id: str, place: str) -> None:
        known = self.places(peer_id)
        if place in known:
            self._places[peer_id] = (*(other for other in known if other != place), place)

    def worked(self, peer_id: str, place: str) -> None:
        self._places[peer_id] = tuple(dict.fromkeys((place, *self.places(peer_id))))[:MAX_TOLD_ADDRESSES]


class DialTimeout(PeerUnreachable):
    """Raised when a peer did not answer in time. ``was_accepted`` says whether its host accepted the connection."""

    def __init__(self, message: str, was_accepted: bool = False) -> None:
        super().__init__(message)
        self.was_accepted = was_accepted


class Backoff:
    """Exponential backoff up to ``most_s``, with jitter so that peers do not retry in lockstep.

    Each delay is drawn from the upper half of the current interval.
    """

    def __init__(self, random: Random, first_s: float = 0.1, most_s: float = 3.0) -> None:
        self._random = random
        self._first_s = self._next_s = first_s
        self._most_s = most_s

    def next_s(self) -> float:
        wait, self._next_s = self._next_s, min(self._most_s, self._next_s * 2)
        return wait * self._random.uniform(0.5, 1.0)

    def reset(self) -> None:
        self._next_s = self._first_s
