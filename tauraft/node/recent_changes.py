"""Carries the change log across a restart that replays nothing, for resumed watches and reads at earlier revisions.

The file belongs to the state at one revision, and is ignored with any other. If it is missing or unreadable, the change
log begins at the snapshot, as it does after any other snapshot.
"""

from __future__ import annotations

import posixpath
from collections.abc import Sequence
from typing import Any, Final

import msgpack

from tauraft.fsm.tables import ABSENT
from tauraft.logs import get_logger
from tauraft.machine import Machine, RevisionChanges
from tauraft.storage.file_system import FileSystem, read_checked, with_checksum, write_atomically

FILE: Final = "recent-changes"
FORMAT: Final = 1
_log: Final = get_logger("tauraft.node")


class RecentChanges:
    """The file in the member's folder ``directory``. Any thread may use it while the machine applies nothing."""

    def __init__(self, files: FileSystem, directory: str, cluster_id: bytes, machine: Machine) -> None:
        self._files, self._path = files, posixpath.join(directory, FILE)
        self._cluster_id, self._machine = cluster_id, machine

    def save(self, revisions: int) -> None:
        """Store the changes of the last ``revisions`` revisions. Raises ``OSError``."""
        log = self._machine.change_log
        base = max(log.base, log.revision - revisions)
        frames = [[*frame._replace(changes=self._encoded(frame))] for frame in log.frames(log.number_after(base))]
        data = msgpack.packb([self._identity(), base, log.reshaped_at, frames])
        write_atomically(self._files, self._path, with_checksum(data))

    def load(self) -> None:
        """Fill the change log of a machine that has just loaded its snapshot, if the file belongs to that state."""
        try:
            identity, base, reshaped_at, stored = msgpack.unpackb(read_checked(self._files, self._path))
            if identity != self._identity():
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

    def _identity(self) -> list[Any]:
        return [FORMAT, self._cluster_id, self._machine.revision]

    def _encoded(self, frame: RevisionChanges) -> list[Any]:
        log, found = self._machine.change_log, []
        for name, key, *rows in frame.changes:
            if (table := log.table(name)) is not None and frame.revision > log.base_of(name):
                encoded = [None if row is ABSENT else table.row_codec.encode_accepted(row) for row in rows]
                found.append([name, table.key_codec.encode_accepted(key), *encoded])
        return found

    def _decoded(self, changes: Sequence[Any]) -> list[Any]:
        found = []
        for name, key, *rows in changes:
            if (table := self._machine.change_log.table(name)) is not None:
                decoded = [ABSENT if row is None else table.row_codec.decode(row) for row in rows]
                found.append((name, table.key_codec.decode(key), *decoded))
        return found
