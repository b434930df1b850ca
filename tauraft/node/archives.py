"""The data of dissolved clusters that a node has kept (docs/internals/forming.md): where it is, and how to read it.

Each is a folder ``<namespace's folder>.old-N`` in the data directory, with a backup in it.
"""

from __future__ import annotations

import os
import re
import tempfile
from typing import Final

from tauraft.engine.engine import Engine
from tauraft.machine.apply import Machine
from tauraft.machine.registry import load_plugins
from tauraft.replica.snapshots import SnapshotMover, run_at_once
from tauraft.storage.data_dir import encode_namespace
from tauraft.storage.snapshot_store import SnapshotStore

ARCHIVE_FILE: Final = "archive.tar"


def newest_archive(data_dir: str, namespace: str) -> str | None:
    """The backup of the cluster that this node has left last; None if there is none."""
    folder = re.compile(re.escape(encode_namespace(namespace)) + r"\.old-(\d+)")
    names = os.listdir(data_dir) if os.path.isdir(data_dir) else []
    found = [
        (int(match[1]), path)
        for match in map(folder.fullmatch, names)
        if match and os.path.isfile(path := os.path.join(data_dir, match[0], ARCHIVE_FILE))
    ]
    return max(found)[1] if found else None


def read_archive(path: str) -> Machine:
    """The state in a backup, for queries. Raises ``InvalidArgument`` if it is damaged, and ``PluginMissing``."""
    from tauraft.storage.backup_file import BackupFile

    machine = Machine(load_plugins())
    with tempfile.TemporaryDirectory() as directory:
        store = SnapshotStore(directory)
        BackupFile(path).copy_into(store)
        mover = SnapshotMover(store, Engine().clock, run_at_once)
        mover.restore_newest(machine, 0)
    if mover.missing is not None:
        raise mover.missing
    return machine
