"""Warns if the process that runs the node has other code for a plugin than a standby or a later cluster object.

Handlers run only in that process, so an edited script that starts beside it would silently use the old code. That
process therefore greets its standbys with the fingerprint of each plugin version.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from hashlib import blake2b
from typing import Final

from tauraft.fsm.declarations.fingerprints import fingerprint_of
from tauraft.fsm.declarations.hints import BUNDLED_MODULES
from tauraft.server.state_machine import Registry
from tauraft.util.logs import get_logger

FORM: Final = 2  # raise this when the same code gets another fingerprint
HASH_BYTES: Final = 6
MAX_PLUGINS: Final = 200  # a greeting must stay small
_log: Final = get_logger("tauraft.plugins")
_OPEN: Final[list[tuple[tuple[int, str], Registry]]] = []  # each open node's process id, data directory and plugins


class PluginCode:
    """The fingerprints of this process's third-party plugins. ``encoded`` is what a standby passes to ``compare``."""

    def __init__(self, registry: Registry) -> None:
        self._unreported: dict[bytes, tuple[str, bytes]] = {}
        for name, version, digest in registry.supported():
            if name in registry.catalog:
                continue
            fsm = registry.class_of(name, version)
            if not fsm.__module__.startswith(BUNDLED_MODULES) and len(self._unreported) < MAX_PLUGINS:
                # Bytecode differs between interpreters, so their keys differ too, and nothing is compared.
                key = _hash((FORM, sys.version, sys.flags.optimize, name, version))
                if fingerprint := fingerprint_of(fsm):
                    self._unreported[key] = name, _hash((digest, fingerprint))
        self.encoded = b"".join(key + code for key, (_, code) in self._unreported.items())

    def compare(self, encoded: bytes, pid: int, data_dir: str) -> None:
        """Warn once for each plugin for which the process ``pid`` has another fingerprint."""
        if pid == os.getpid():
            return  # ``noting_plugins`` has warned
        hashes = [encoded[at : at + HASH_BYTES] for at in range(0, len(encoded), HASH_BYTES)]
        for key, code in zip(hashes[::2], hashes[1::2], strict=False):
            if key in self._unreported and self._unreported[key][1] != code:
                _log.warning(
                    "process %d runs the node of %s with other code for %s than this process has, and commands and "
                    "queries use the code of that process. If you have edited the plugin, stop that process, and "
                    "start this one again",
                    pid,
                    data_dir,
                    self._unreported.pop(key)[0],
                )


def _hash(value: object) -> bytes:
    return blake2b(ascii(value).encode(), digest_size=HASH_BYTES).digest()


@contextmanager
def noting_plugins(data_dir: str, registry: Registry) -> Iterator[None]:
    """Record this node's plugins while it is open, and warn if an earlier node has other classes for them.

    This happens when a notebook's cells run again while the earlier cluster object is still open.
    """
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
