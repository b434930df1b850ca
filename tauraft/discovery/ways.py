"""The ways that ``discovery=`` can name. Each has a file here; this one alone knows them all. To add one, write its file and its lines here.

``check_way``, ``leads_elsewhere`` and ``needs_key`` are asked when options are checked, ``Ways`` when a node runs. Modules are imported when
their way is used, since some take long.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from tauraft.addresses import is_loopback, meant_peer
from tauraft.errors import DataDirectoryError
from tauraft.logs import get_logger
from tauraft.names import is_a_plugins

if TYPE_CHECKING:
    import trio

    from tauraft.discovery.discovery import Discoverer
    from tauraft.discovery.lan import Lan
    from tauraft.transport.transport import Transport

_log = get_logger("tauraft.discovery")


def check_way(way: str) -> str:
    """An entry of ``discovery=`` in its normal form. Raises ``ValueError`` with a sentence that says what is wrong."""
    kind, colon, place = way.partition(":")
    if way in ("local", "lan", "dns") or is_a_plugins(way):
        return way
    if kind == "dns":
        from tauraft.discovery.dns import check_place

        return f"dns:{check_place(place)}"
    if kind == "rendezvous" and colon:
        return f"rendezvous:{meant_peer(place)}"
    raise ValueError(
        f"there is no discoverer {way!r}; there are 'local', 'lan', 'dns:NAME:PORT', 'rendezvous:HOST:PORT', peers= for addresses, "
        "and what plugins bring under names with a dot"
    )


def leads_elsewhere(way: str) -> bool:
    """Does it find nodes on other hosts, which have to reach this one? Then a node that listens on loopback alone is refused."""
    kind, _, place = way.partition(":")
    match kind:
        case "dns":
            return place.partition(":")[0] != "localhost"
        case "rendezvous":
            return not is_loopback(place)
        case "lan":
            return True
        case "local":
            return False
        case _:
            return not is_a_plugins(way)


def needs_key(way: str) -> bool:
    return way == "lan"


class Ways:
    """Those of one node. What its namespaces share is here: its part in multicast DNS, and what it remembers of nodes that ask it."""

    def __init__(
        self,
        wanted: Sequence[str],
        peers: Sequence[str],
        transport: Transport,
        nursery: trio.Nursery,
        *,
        may_join: Callable[[str, str], bool],
        is_here: Callable[[str], bool],
    ) -> None:
        """``wanted``, ``peers``: of ``discovery=`` and ``peers=``. ``may_join``, ``is_here``: see ``Rendezvous``."""
        from tauraft.discovery.rendezvous import Rendezvous

        self._wanted, self._peers = wanted, peers
        self._transport, self._nursery = transport, nursery
        self._rendezvous = Rendezvous(transport, may_join=may_join, is_here=is_here)
        self._lan: Lan | None = None

    def discoverers(self, namespace: str, keys: Sequence[bytes]) -> list[Discoverer]:
        """New ones, for a namespace that starts. Raises ``DataDirectoryError`` if there can be none."""
        found: list[Discoverer] = []
        if self._peers:
            from tauraft.discovery.static import StaticDiscoverer

            found.append(StaticDiscoverer(self._peers))
        for way in self._wanted:
            try:
                found += self._open(way, namespace, keys)
            except DataDirectoryError as error:
                if not self._peers:
                    raise
                _log.info("other nodes of this host are only found if peers= names them: %s", error)
        return found

    def _open(self, way: str, namespace: str, keys: Sequence[bytes]) -> Iterator[Discoverer]:
        kind, _, place = way.partition(":")
        match kind:
            case "local":
                from tauraft.discovery.local_host import LocalHostDiscoverer
                from tauraft.storage.data_dir import encode_namespace, make_state_directory

                root = make_state_directory("name the other nodes with peers=")
                yield LocalHostDiscoverer(Path(root) / "peers" / encode_namespace(namespace))
            case "lan":
                from tauraft.discovery.lan import Lan, LanDiscoverer

                if self._lan is None:
                    self._lan = Lan()
                    self._nursery.start_soon(self._lan.run)
                yield LanDiscoverer(self._lan, namespace, keys)
            case "dns":
                from tauraft.discovery.dns import DnsDiscoverer

                yield DnsDiscoverer(place)
            case "rendezvous":
                from tauraft.discovery.rendezvous import RendezvousDiscoverer

                yield RendezvousDiscoverer(place, namespace, self._transport, self._rendezvous)
            case _:
                assert is_a_plugins(way), f"no line here makes the discoverer of {way!r}"

    def use_keys(self, keys: Sequence[bytes]) -> None:
        if self._lan is not None:
            self._nursery.start_soon(self._lan.use_keys, keys)
