"""Defines the interfaces of discovery.

A ``Discoverer`` finds the addresses of other nodes for one namespace, and announces this node to them. A ``Way`` is a
discovery method that ``discovery=`` can name, and it creates the discoverers.

Results may be outdated or wrong. That is safe, because formation contacts each peer over a transport that authenticates
it. ``find`` yields a peer again when its addresses change, and ends only if nothing more can be found. ``minimum_s`` is
the time that the discoverer needs to find the existing nodes, and formation waits at least that long from the start of
the process (SAFETY 11).

All methods are called in the engine's event loop, so run blocking calls through ``tauraft.engine.resolver.look_up``.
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
    peer_id: str | None  # None means whichever peer answers at ``addresses``
    addresses: tuple[str, ...]
    is_running: bool = False  # its process was just seen running, so if it does not answer, it is busy or paused


class Discoverer(Protocol):
    @property
    def name(self) -> str: ...

    @property
    def minimum_s(self) -> float: ...

    async def announce(self, peer_id: str, addresses: Sequence[str]) -> None:
        """Advertise this node until ``withdraw`` is called. This is called again when the node's addresses change."""

    async def withdraw(self) -> None: ...

    def look(self) -> Sequence[Found]:
        """Return the peers that are known now, without waiting.

        Formation calls this after ``announce`` and before its first decision.
        """

    def find(self) -> AsyncIterator[Found]: ...


@dataclass(frozen=True, slots=True)
class OwnNode:
    """The parts of a node that a discovery method may use.

    ``may_join(peer_id, namespace)`` returns whether that peer is allowed to join the namespace. ``runs(namespace)``
    returns whether this node runs the namespace.
    """

    transport: Transport
    nursery: trio.Nursery
    may_join: Callable[[str, str], bool]
    runs: Callable[[str], bool]


class Way(ABC):
    """A discovery method, which users select in ``discovery=`` as ``KIND`` or ``KIND:PLACE``.

    A node has one instance of each kind that it uses, shared by all its namespaces.
    """

    needs_key: ClassVar[bool] = False

    def __init__(self, node: OwnNode) -> None:
        self._node = node

    @staticmethod
    def check(way: str) -> str | None:
        """Validate one entry of ``discovery=``, such as ``lan`` or ``dns:NAME:PORT``, and return it normalized.

        Return None if the entry does not have the form that this discovery method expects. Raise ``ValueError`` if the
        form is right but the text after the first colon is invalid. By default, only entries without a colon are
        accepted.
        """
        return None if ":" in way else way

    @staticmethod
    @abstractmethod
    def leads_elsewhere(place: str) -> bool:
        """Return whether this method finds nodes on other hosts, which must then be able to reach this node.

        If it does, a node that listens only on loopback is rejected. This is called during option validation and must
        do no I/O. Return False if the answer cannot be determined from ``place`` alone.
        """

    @abstractmethod
    def discoverer(self, place: str, namespace: str, keys: Sequence[bytes]) -> Discoverer:
        """Create a discoverer for one namespace. Raises ``DataDirectoryError`` if a directory it needs is unusable."""

    def use_keys(self, keys: Sequence[bytes]) -> None:  # noqa: B027 - most methods use no key
        """Switch to new shared keys. Called when the node's keys change."""
