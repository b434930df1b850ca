"""Carries the change log across a restart that replays nothing, for resumed watches and reads at earlier revisions.

The file belongs to the state at one revision, and is ignored with any other. If it is missing or unreadable, the change
log begins at the snapshot, as it does after any other snapshot.
"""

from __future__ import annotations

import posixpath
from collections.abc import Callable, Sequence
from typing import Any, Final

import msgpack

from tauraft.fsm.tables import ABSENT, Table
from tauraft.server.state_machine import Machine, RevisionChanges
from tauraft.storage.file_system import FileSystem, read_checked, with_checksum, write_atomically
from tauraft.util.logs import get_logger

FILE: Final = "recent-changes"
FORMAT: Final = 1
_log: Final = get_logger("tauraft.node")


class RecentChanges:
    """The file in the member's folder ``directory``."""

    def __init__(self, files: FileSystem, directory: str, cluster_id: bytes, machine: Machine) -> None:
        self._files, self._path = files, posixpath.join(directory, FILE)
        self._cluster_id, self._machine = cluster_id, machine

    def saver(self, revisions: int, through: int) -> Callable[[], int]:
        """Return a function that stores the changes of the ``revisions`` revisions up to ``through``.

        Any thread may call that function while the machine goes on. It returns the file's size, or raises ``OSError``.
        """
        log = self._machine.change_log
        base, reshaped_at = min(through, max(log.base, through - revisions)), dict(log.reshaped_at)
        frames = log.frames(log.number_after(max(base, log.base)))
        tables = {table.name: (table, log.base_of(table.name)) for table in self._machine.tables}

        def save() -> int:
            stored = [[*one._replace(changes=_encoded(one, tables))] for one in frames if one.revision <= through]
            data = msgpack.packb([self._identity(through), base, reshaped_at, stored])
            write_atomically(self._files, self._path, with_checksum(data))
            return len(data)

        return save

    def load(self) -> None:
        """Fill the change log of a machine that has just loaded its snapshot, if the file belongs to that state."""
        try:
            identity, base, reshaped_at, stored = msgpack.unpackb(read_checked(self._files, self._path))
            if identity != self._identity(self._machine.revision):
                return
            frames = [
                frame._replace(changes=self._decoded(frame.changes)) for frame in map(RevisionChanges._make, stored)
            ]
        except FileNotFoundError:
            return
        except Exception as error:  # an edited row class may reject a row that has since been replaced
            _log.warning(
                "watches cannot resume from before this start, because %s is unreadable: %s", self._path, error
            )
            return
        self._machine.change_log.prepend(base, reshaped_at, frames)

    def _identity(self, revision: int) -> list[Any]:
        return [FORMAT, self._cluster_id, revision]

    def _decoded(self, changes: Sequence[Any]) -> list[Any]:
        found = []
        for name, key, *rows in changes:
            if (table := self._machine.change_log.table(name)) is not None:
                decoded = [ABSENT if row is None else table.row_codec.decode(row) for row in rows]
                found.append((name, table.key_codec.decode(key), *decoded))
        return found


def _encoded(frame: RevisionChanges, tables: dict[str, tuple[Table[Any, Any], int]]) -> list[Any]:
    """Encode a frame's changes. ``tables`` has each table with the oldest revision at which it can be read."""
    found = []
    for name, key, *rows in frame.changes:
        table, base = tables.get(name, (None, 0))
        if table is not None and frame.revision > base:
            encoded = [None if row is ABSENT else table.row_codec.encode_accepted(row) for row in rows]
            found.append([name, table.key_codec.encode_accepted(key), *encoded])
    return found
