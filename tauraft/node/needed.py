"""Which plugins a node needs besides those of tauraft, remembered in its data directory, so that no standby without them takes it over.

A node without a plugin that its cluster runs serves nobody, and while it holds the directory, no process that has the plugin can run it. So
`tauraft up` beside an application with a plugin of its own waits for the application to come back.

The file has a plugin's name and version in each line.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from typing import Final

from tauraft.logs import get_logger
from tauraft.machine import Registry
from tauraft.storage.file_system import RealFileSystem, read_whole, write_atomically

_FILE: Final = "plugins"
_files: Final = RealFileSystem()
_log = get_logger("tauraft.node")


def remember(data_dir: str, plugins: Iterable[tuple[str, int]]) -> None:
    """This process runs the node, with these ``plugins`` (name, version) among others."""
    needed = {(name, version) for name, version in plugins if not name.startswith("tauraft.")}
    if needed == _remembered(data_dir):
        return
    lines = "".join(f"{name} {version}\n" for name, version in sorted(needed))
    try:
        write_atomically(_files, os.path.join(data_dir, _FILE), lines.encode())
    except OSError as error:  # a full disk must not keep a member from voting
        _log.warning("%s does not remember which plugins its node needs: %s", data_dir, error)


def lacking(data_dir: str, registry: Registry) -> list[str]:
    """The names of those that this process lacks."""
    return sorted(name for name, version in _remembered(data_dir) if not registry.has(name, version))


def _remembered(data_dir: str) -> set[tuple[str, int]]:
    try:
        lines = read_whole(_files, os.path.join(data_dir, _FILE)).decode().splitlines()
        return {(name, int(version)) for name, version in map(str.split, lines)}
    except (FileNotFoundError, ValueError):
        return set()
