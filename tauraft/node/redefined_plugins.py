"""Warns if one process opens a data directory again with a new definition of a plugin.

This happens when a notebook's cells run again while the earlier cluster object is still open. The new object only
connects to the node of the earlier one, so the earlier class would silently go on handling its commands.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from tauraft.logs import get_logger
from tauraft.machine import Registry

_OPEN: Final[list[tuple[tuple[int, str], Registry]]] = []  # each open node's process id, data directory and plugins
_log: Final = get_logger("tauraft.plugins")


@contextmanager
def noting_plugins(data_dir: str, registry: Registry) -> Iterator[None]:
    """Record this node's plugins while it is open, and warn if an earlier node has other classes for them."""
    place = os.getpid(), data_dir  # a forked child inherits the list, but not the nodes
    earlier = next((known for where, known in _OPEN.copy() if where == place), registry)
    for name, version, _ in registry.supported():
        if name in registry.catalog or not earlier.has(name, version):
            continue
        if earlier.class_of(name, version) is not registry.class_of(name, version):
            _log.warning(
                "%s was defined again, but this process still has %s open with the earlier class, which may go on "
                "handling its commands; close the earlier cluster object first. If no variable refers to it any more, as "
                "after rerunning a notebook's cell, restart the kernel or the process. To avoid this, use "
                "`with Cluster(...)`, or call close() before you rerun the cell",
                name,
                data_dir,
            )
    _OPEN.append((place, registry))
    try:
        yield
    finally:
        _OPEN.remove((place, registry))
