"""The contract of a discoverer (``Discoverer``): it finds addresses of other nodes, and makes this node known to them.

What it finds may be outdated or wrong: formation asks whoever it names, over a transport that proves identities. ``find`` yields a peer
again when its addresses change, and ends only if nothing more can be found. ``minimum_s`` is how long formation must wait for it, from the
start of the process (SAFETY 11): the time that it needs to find the nodes that are there. Called in the engine's loop.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from typing import Protocol

from tauraft.records import dataclass


@dataclass(frozen=True, slots=True)
class Found:
    peer_id: str | None  # None: whoever answers at ``addresses``
    addresses: tuple[str, ...]
    is_running: bool = False  # its process was seen just now: if it does not answer, it is busy or stopped


class Discoverer(Protocol):
    @property
    def name(self) -> str: ...

    @property
    def minimum_s(self) -> float: ...

    async def announce(self, peer_id: str, addresses: Sequence[str]) -> None:
        """Make this node known, until ``withdraw``. Called again when its addresses change."""

    async def withdraw(self) -> None: ...

    def look(self) -> Sequence[Found]:
        """The peers known at this moment, without waiting. Formation calls it once, after ``announce`` and before it
        decides.
        """

    def find(self) -> AsyncIterator[Found]: ...
