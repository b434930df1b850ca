"""Takes snapshots on request, and serves them to clients as backups (``storage.backup_file``) in chunks.

A backup is the replica's newest snapshot. The client first calls ``begin`` to get a snapshot that includes every
acknowledged write. Taking a snapshot can take longer than a call's timeout, so the client polls until the snapshot
exists. The client then calls ``read`` for each chunk. If the client moves to another replica in between, as it does
when the leader changes, that replica forwards the reads to the original one. The snapshot stays open for ``IDLE_NS``
after the last call, even if newer ones replace it.
"""

from __future__ import annotations

import posixpath
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final

import trio

from tauraft.administration.surroundings import Surroundings
from tauraft.errors import InvalidArgument, Overloaded, Refused, Suspended
from tauraft.limits import BACKUP_PIECE_BYTES
from tauraft.machine import read_header
from tauraft.protocol import FORWARDED
from tauraft.replica import LeaderInfo, Replica, confirm_read
from tauraft.storage.file_system import FileSystem
from tauraft.storage.snapshot_store import SnapshotNotFound, SnapshotReader

if TYPE_CHECKING:
    from tauraft.storage.backup_file import BackupSource

IDLE_NS: Final = 60_000_000_000
MAX_AT_ONCE: Final = 4  # each open backup can keep an otherwise obsolete snapshot on the disk
ASK_AGAIN_S: Final = 2.0


class Backups:
    def __init__(self, replica: Replica, around: Surroundings) -> None:
        self._replica, self._run, self._around = replica, replica.snapshots.run_in_worker, around
        self._open: dict[bytes, tuple[BackupSource, int]] = {}  # by snapshot id, with the time of the last use
        self._has_opened = trio.Event()

    async def run(self) -> None:
        """Close the snapshots that no client is reading any more, until this task is cancelled."""
        while True:
            await self._has_opened.wait()
            self._has_opened = trio.Event()
            while self._open:
                await trio.sleep(IDLE_NS / 1e9)
                self._close_idle()

    async def begin(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Open a backup and return ``{"id", "size", "about", "peer_id"}``.

        A backup is read from a snapshot. If the snapshot is not ready yet, the result is only ``{"index"}``, the log
        index that the snapshot must include. The caller then repeats the request with that index.
        """
        replica = self._replica
        if "index" not in arguments:
            await confirm_read(replica)
        found = await self._reader(arguments)
        if isinstance(found, int):
            return {"index": found}
        reader = found
        self._close_idle()
        identifier = reader.meta.id
        if identifier in self._open:
            reader.close()
        elif len(self._open) >= MAX_AT_ONCE:
            reader.close()
            raise Overloaded(
                f"this node is already serving {MAX_AT_ONCE} backups; try again later", retry_after=IDLE_NS / 1e9
            )
        else:
            self._open[identifier] = self.source(reader), 0
            self._has_opened.set()
        source = self._use(identifier)
        return {"id": identifier, "size": source.size_bytes, "about": self._about(reader), "peer_id": replica.peer_id}

    async def snapshot(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Take a snapshot of everything applied so far, and return ``{"written": index}``.

        If the snapshot is not ready yet, return ``{"index": index}``. The caller then repeats the request with that
        index.
        """
        found = await self._reader(arguments)
        if isinstance(found, int):
            return {"index": found}
        found.close()
        return {"written": found.meta.index}

    async def _reader(self, arguments: dict[str, Any]) -> SnapshotReader | int:
        """Open a snapshot that includes the log entry ``index``, by default the last applied entry.

        If no such snapshot is ready in time, return the index instead, so that the caller can ask again.
        """
        replica = self._replica
        index = arguments.get("index", replica.applied_index)
        if type(index) is not int:
            raise InvalidArgument(
                f"the log index of a snapshot or backup must be an int, got {type(index).__name__}", option="index"
            )
        try:
            return await replica.compaction.snapshot_from(index, ASK_AGAIN_S)
        except SnapshotNotFound:
            if replica.suspension is not None:
                raise Suspended(f"no snapshot was taken: {replica.suspension.reason}") from None
            return index

    async def read(self, arguments: dict[str, Any]) -> bytes:
        identifier, offset = arguments.get("id"), arguments.get("offset")
        if not isinstance(identifier, bytes) or type(offset) is not int or offset < 0:
            raise InvalidArgument("reading a backup needs its id (bytes) and an offset of 0 or more", option="id")
        replica, holder = self._replica, arguments.get("peer_id")
        forward = self._around.forward
        if holder != replica.peer_id and isinstance(holder, str) and forward is not None and FORWARDED not in arguments:
            there: bytes = await forward(LeaderInfo(holder, replica.addresses_of(holder)), "read_backup", arguments)
            return there
        source = self._use(identifier)
        piece: bytes = await self._run(lambda: source.read(offset, BACKUP_PIECE_BYTES))
        return piece

    async def write_archive(self, files: FileSystem, path: str) -> None:
        """Write a backup of this dissolved cluster's final state to ``path``. Raises ``OSError`` or ``StorageError``."""
        replica = self._replica
        while True:
            try:
                source = self.source(await replica.compaction.snapshot_from(replica.applied_index, ASK_AGAIN_S))
                break
            except SnapshotNotFound:
                pass  # the snapshot is still being written
        try:
            await self._run(lambda: _write_all(files, path, source))
        finally:
            source.close()

    def _use(self, identifier: bytes) -> BackupSource:
        found = self._open.get(identifier)
        if found is None:
            raise Refused(
                "backup-gone",
                "the backup is incomplete, because this node no longer has the snapshot that was being copied; start "
                "the backup again",
            )
        self._open[identifier] = found[0], self._replica.clock_ns()
        return found[0]

    def source(self, reader: SnapshotReader, **more: str) -> BackupSource:
        """Present an open snapshot as a backup, and add ``more`` to its description."""
        from tauraft.storage.backup_file import BackupSource

        taken_at_s = read_header(reader.manifest.extra).wall_ns // 1_000_000_000
        return BackupSource(reader, self._about(reader) | more, taken_at_s)

    def _about(self, reader: SnapshotReader) -> dict[str, Any]:
        header = read_header(reader.manifest.extra)
        at = datetime.fromtimestamp(header.wall_ns // 1_000_000_000, UTC)
        return {
            "namespace": self._replica.namespace,
            "cluster_id": self._replica.cluster_id.hex(),
            "revision": header.revision,
            "index": reader.meta.index,
            "at": at.isoformat(),
            "plugins": header.versions,
        }

    def _close_idle(self) -> None:
        now = self._replica.clock_ns()
        for identifier, (source, used_ns) in list(self._open.items()):
            if now - used_ns > IDLE_NS:
                source.close()
                del self._open[identifier]

    def close(self) -> None:
        for source, _ in self._open.values():
            source.close()
        self._open.clear()


def _write_all(files: FileSystem, path: str, source: BackupSource) -> None:
    """Write the backup to ``path``. The file gets that name only when it is complete and durable."""
    partial = f"{path}.partial"
    file = files.open(partial, create=True)
    try:
        file.truncate(0)
        for offset in range(0, source.size_bytes, BACKUP_PIECE_BYTES):
            file.write(offset, source.read(offset, BACKUP_PIECE_BYTES))
        file.sync_data()
    finally:
        file.close()
    files.rename(partial, path)
    files.sync_directory(posixpath.dirname(path))
