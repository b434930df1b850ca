"""The registry of the discovery methods that ``discovery=`` can name.

Each method is a ``Way`` subclass in its own module, which defines its syntax and limits, and has one line in ``WAYS``.
Option validation calls ``check_way``, ``leads_elsewhere`` and ``needs_key``, and a running node uses ``Ways``. A
method's module is imported only when it is used, because some are slow to import.
"""

from __future__ import annotations

from collections.abc import Sequence
from importlib import import_module
from typing import Final

from tauraft.discovery.discovery import Discoverer, OwnNode, Way
from tauraft.errors import DataDirectoryError
from tauraft.util.logs import get_logger
from tauraft.util.names import is_plugin_name

# Maps each discovery method to its syntax, its module in this package, and its class.
WAYS: Final = {
    "local": ("local", "local_host", "LocalWay"),
    "lan": ("lan", "lan", "LanWay"),
    "dns": ("dns:NAME:PORT", "dns", "DnsWay"),
    "rendezvous": ("rendezvous:HOST:PORT", "rendezvous", "RendezvousWay"),
}
_log = get_logger("tauraft.discovery")


def check_way(way: str) -> str:
    """Validate an entry of ``discovery=`` and return it normalized. Raises ``ValueError`` if it is invalid."""
    kind = way.partition(":")[0]
    if is_plugin_name(way):
        return way
    if kind in WAYS and (meant := _class_of(kind).check(way)):
        return meant
    forms = ", ".join(repr(form) for form, _, _ in WAYS.values())
    raise ValueError(
        f"there is no discoverer {way!r}; use {forms} or the dotted name of a plugin's discoverer, or put fixed "
        "addresses in peers="
    )


def leads_elsewhere(way: str) -> bool:
    kind, _, place = way.partition(":")
    return kind in WAYS and _class_of(kind).leads_elsewhere(place)


def needs_key(way: str) -> bool:
    kind = way.partition(":")[0]
    return kind in WAYS and _class_of(kind).needs_key


def _class_of(kind: str) -> type[Way]:
    _, module, name = WAYS[kind]
    found: type[Way] = getattr(import_module(f"tauraft.discovery.{module}"), name)
    return found


class Ways:
    """The discovery methods of one node. ``wanted`` and ``peers`` are the values of ``discovery=`` and ``peers=``."""

    def __init__(self, wanted: Sequence[str], peers: Sequence[str], node: OwnNode) -> None:
        self._wanted = [way.partition(":") for way in wanted if not is_plugin_name(way)]
        self._peers = peers
        # Any node may serve as the rendezvous for others, whichever methods it uses itself.
        kinds = dict.fromkeys(["rendezvous", *(kind for kind, _, _ in self._wanted)])
        self._ways = {kind: _class_of(kind)(node) for kind in kinds}

    def discoverers(self, namespace: str, keys: Sequence[bytes]) -> list[Discoverer]:
        """Create the discoverers for a namespace that is starting.

        Local discovery finds nodes through a shared directory. Raises ``DataDirectoryError`` if that directory is
        unusable and there are no ``peers=`` to fall back on.
        """
        found: list[Discoverer] = []
        if self._peers:
            from tauraft.discovery.static import StaticDiscoverer

            found.append(StaticDiscoverer(self._peers))
        for kind, _, place in self._wanted:
            try:
                found.append(self._ways[kind].discoverer(place, namespace, keys))
            except DataDirectoryError as error:
                if not self._peers:
                    raise
                _log.info(
                    "local discovery is unavailable, so other nodes on this host are found only if peers= lists "
                    "them: %s",
                    error,
                )
        return found

    def use_keys(self, keys: Sequence[bytes]) -> None:
        for way in self._ways.values():
            way.use_keys(keys)
