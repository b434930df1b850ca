"""The contracts of discovery. A ``Discoverer`` finds addresses of other nodes for one namespace, and makes this node known to them; a ``Way``
is what ``discovery=`` names, and makes discoverers.

What it finds may be outdated or wrong: formation asks whoever it names, over a transport that proves identities. ``find`` yields a peer
again when its addresses change, and ends only if nothing more can be found. ``minimum_s`` is how long formation must wait for it, from the
start of the process (SAFETY 11): the time that it needs to find the nodes that are there. Called in the engine's loop: what
blocks belongs into ``tauraft.engine.resolver.look_up``.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Sequence
from typing import TYPE_CHECKING, ClassVar, Protocol

from tauraft.records import dataclass

if TYPE_CHECKING:
    import trio

    from tauraft.transport.transport import Transport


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


@dataclass(frozen=True, slots=True)
class OwnNode:
    """What a way may use of its node. ``may_join(peer id, namespace)``: is that peer admitted? ``runs(namespace)``: does this node run it?"""

    transport: Transport
    nursery: trio.Nursery
    may_join: Callable[[str, str], bool]
    runs: Callable[[str], bool]


class Way(ABC):
    """Written ``KIND`` or ``KIND:PLACE``. A node has one object of each kind that it uses, for all its namespaces."""

    needs_key: ClassVar[bool] = False

    def __init__(self, node: OwnNode) -> None:
        self._node = node

    @staticmethod
    def check(way: str) -> str | None:
        """Its normal form; None if it is not written so. Raises ``ValueError`` for a wrong place. Unless overridden, it has no place."""
        return None if ":" in way else way

    @staticmethod
    @abstractmethod
    def leads_elsewhere(place: str) -> bool:
        """Does it find nodes on other hosts, which have to reach this one? Then a node that listens on loopback alone is refused.

        Asked without I/O, when options are checked: False if ``place`` does not tell.
        """

    @abstractmethod
    def discoverer(self, place: str, namespace: str, keys: Sequence[bytes]) -> Discoverer:
        """A new one. Raises ``DataDirectoryError`` if there can be none."""

    def use_keys(self, keys: Sequence[bytes]) -> None:  # noqa: B027 - most ways use no key
        """The shared keys have changed."""
