"""Takes snapshots on request, and serves them to clients as backups (``storage.backup_file``) in chunks.

A backup is the replica's newest snapshot. The client first calls ``begin`` to get a snapshot that includes every
acknowledged write. Taking a snapshot can take longer than a call's timeout, so the client polls until the snapshot
exists. The client then calls ``read`` for each chunk. If the client moves to another replica in between, as it does
when the leader changes, that replica forwards the reads to the original one. The snapshot stays open for ``IDLE_NS``
after the last call, even if newer ones replace it. A snapshot that has been read to its end stays open too, because a
client may repeat its last request, but it makes way for a new backup. If the disk has no space for a snapshot, it is
kept in memory.
"""

from __future__ import annotations

import math
import posixpath
from contextlib import suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final

import trio

from tauraft.errors import InvalidArgument, Overloaded, Refused, Suspended
from tauraft.limits import BACKUP_PIECE_BYTES
from tauraft.protocol import FORWARDED
from tauraft.records import dataclass
from tauraft.server.administration.node_services import NodeServices
from tauraft.server.replica import (
    Availability,
    Compaction,
    Intake,
    LeaderInfo,
    Roster,
    SnapshotMover,
    StoredLog,
    confirm_read,
)
from tauraft.server.state_machine import read_header
from tauraft.storage.file_system import FileSystem
from tauraft.storage.memory_snapshot import MemorySnapshot
from tauraft.storage.snapshot_store import SnapshotNotFound, SnapshotReader

if TYPE_CHECKING:
    from tauraft.storage.backup_file import BackupSource

IDLE_NS: Final = 60_000_000_000
MAX_AT_ONCE: Final = 4  # each open backup can keep an otherwise obsolete snapshot on the disk
ASK_AGAIN_S: Final = 2.0


@dataclass(slots=True)
class _OpenBackup:
    """A snapshot that clients are reading. Those who begin at the same log index share one."""

    source: BackupSource
    used_ns: int
    readers: int = 0  # how many have begun, and have not read the last chunk
    is_finished: bool = False  # whether it has had readers, and all of them have read the last chunk


class Backups:
    def __init__(
        self,
        roster: Roster,
        availability: Availability,
        intake: Intake,
        log: StoredLog,
        snapshots: SnapshotMover,
        compaction: Compaction,
        services: NodeServices,
    ) -> None:
        self._roster, self._availability, self._intake = roster, availability, intake
        self._machine, self._clock = roster.machine, roster.clock
        self._log, self._compaction = log, compaction
        self._run, self._services = snapshots.run_in_worker, services
        self._open: dict[bytes, _OpenBackup] = {}  # by snapshot id
        self._has_work = trio.Event()
        self._is_wanted_in_memory = False

    async def run(self) -> None:
        """Take the snapshots that do not fit on the disk, and close those that no client reads, until cancelled."""
        while True:
            with trio.move_on_after(IDLE_NS / 1e9 if self._open else math.inf):
                await self._has_work.wait()
            self._has_work = trio.Event()
            self._close_idle()
            is_wanted, self._is_wanted_in_memory = self._is_wanted_in_memory, False
            if is_wanted and self._in_memory() is None:
                with suppress(SnapshotNotFound):  # the client asks again
                    snapshot = await self._compaction.take_in_memory()
                    self._open.setdefault(
                        snapshot.meta.id, _OpenBackup(self.source(snapshot), self._clock.monotonic_ns())
                    )

    async def begin(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Open a backup and return ``{"id", "size", "about", "peer_id"}``.

        A backup is read from a snapshot. If the snapshot is not ready yet, the result is only ``{"index"}``, the log
        index that the snapshot must include. The caller then repeats the request with that index.
        """
        if "index" not in arguments and not self._is_stuck_with_all_writes():
            await confirm_read(self._intake)
        index = self._index_in(arguments)
        self._close_idle()
        identifier = self._in_memory()
        if identifier is None or self._open[identifier].source.reader.meta.index < index:
            if identifier is not None and self._open[identifier].is_finished:
                self._close(identifier)  # a newer snapshot may have to take its place in memory
            identifier = await self._open_on_disk(index)
        if identifier is None:
            return {"index": index}
        backup = self._use(identifier)
        backup.readers += 1
        source = backup.source
        about = self._about(source.reader)
        return {"id": identifier, "size": source.size_bytes, "about": about, "peer_id": self._roster.peer_id}

    def _is_stuck_with_all_writes(self) -> bool:
        """Return whether this is a sole voter that cannot lead with its full disk, but has applied all that it committed."""
        raft = self._roster.raft
        return (
            self._availability.is_disk_full
            and raft.membership.voters | raft.membership.outgoing == {self._roster.me}
            and self._machine.applied_index >= max(raft.commit, self._log.store.last_index)
        )

    def _in_memory(self) -> bytes | None:
        """Return the id of the open snapshot that is in memory. There is at most one, because it is a copy of the state."""
        return next((key for key, one in self._open.items() if isinstance(one.source.reader, MemorySnapshot)), None)

    async def _open_on_disk(self, index: int) -> bytes | None:
        """Open a snapshot that includes the entry ``index``, and return its id. Return None if it is not ready yet."""
        try:
            reader = await self._compaction.snapshot_from(index, ASK_AGAIN_S)
        except SnapshotNotFound:
            if (
                self._compaction.lacks_space
                and self._machine.applied_index >= index
                and not self._availability.condition.is_in_doubt
            ):
                self._is_wanted_in_memory = True
                self._has_work.set()
            else:
                self._must_not_be_suspended()
            return None
        identifier = reader.meta.id
        if identifier in self._open:
            reader.close()
        elif not self._make_room():
            reader.close()
            raise Overloaded(
                f"this node is already serving {MAX_AT_ONCE} backups; try again later", retry_after=IDLE_NS / 1e9
            )
        else:
            self._open[identifier] = _OpenBackup(self.source(reader), self._clock.monotonic_ns())
            self._has_work.set()
        return identifier

    def _make_room(self) -> bool:
        """Return whether another backup may be opened. At the limit, close the one that was finished longest ago."""
        finished = [identifier for identifier, backup in self._open.items() if backup.is_finished]
        if finished and len(self._open) >= MAX_AT_ONCE:
            self._close(min(finished, key=lambda identifier: self._open[identifier].used_ns))
            return True
        return len(self._open) < MAX_AT_ONCE

    async def snapshot(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Take a snapshot of everything applied so far, and return ``{"written": index}``.

        If the snapshot is not ready yet, return ``{"index": index}``. The caller then repeats the request with that
        index.
        """
        index = self._index_in(arguments)
        try:
            reader = await self._compaction.snapshot_from(index, ASK_AGAIN_S)
        except SnapshotNotFound:
            self._must_not_be_suspended()
            return {"index": index}
        reader.close()
        return {"written": reader.meta.index}

    def _index_in(self, arguments: dict[str, Any]) -> int:
        """Return the log index that a snapshot must include, which is by default that of the last applied entry."""
        index = arguments.get("index", self._machine.applied_index)
        if type(index) is not int:
            raise InvalidArgument(
                f"the log index of a snapshot or backup must be an int, got {type(index).__name__}", option="index"
            )
        return index

    def _must_not_be_suspended(self) -> None:
        if (suspension := self._availability.suspension) is not None:
            raise Suspended(f"no snapshot was taken: {suspension.reason}") from None

    async def read(self, arguments: dict[str, Any]) -> bytes:
        identifier, offset = arguments.get("id"), arguments.get("offset")
        if not isinstance(identifier, bytes) or type(offset) is not int or offset < 0:
            raise InvalidArgument("reading a backup needs its id (bytes) and an offset of 0 or more", option="id")
        holder = arguments.get("peer_id")
        forward = self._services.forward
        if (
            holder != self._roster.peer_id
            and isinstance(holder, str)
            and forward is not None
            and FORWARDED not in arguments
        ):
            there: bytes = await forward(
                LeaderInfo(holder, self._roster.addresses_of(holder)), "read_backup", arguments
            )
            return there
        backup = self._use(identifier)
        piece: bytes = await self._run(lambda: backup.source.read(offset, BACKUP_PIECE_BYTES))
        if offset + len(piece) >= backup.source.size_bytes:
            backup.readers = max(0, backup.readers - 1)  # the request may be a repeat
            backup.is_finished = backup.readers == 0
        return piece

    async def write_archive(self, files: FileSystem, path: str) -> None:
        """Write a backup of this dissolved cluster's final state to ``path``. Raises ``OSError`` or ``StorageError``."""
        while True:
            try:
                source = self.source(await self._compaction.snapshot_from(self._machine.applied_index, ASK_AGAIN_S))
                break
            except SnapshotNotFound:
                pass  # the snapshot is still being written
        try:
            await self._run(lambda: _write_all(files, path, source))
        finally:
            source.close()

    def _use(self, identifier: bytes) -> _OpenBackup:
        found = self._open.get(identifier)
        if found is None:
            raise Refused(
                "backup-gone",
                "the backup is incomplete, because this node no longer has the snapshot that was being copied; start "
                "the backup again",
            )
        found.used_ns, found.is_finished = self._clock.monotonic_ns(), False
        return found

    def source(self, reader: SnapshotReader | MemorySnapshot, **more: str) -> BackupSource:
        """Present an open snapshot as a backup, and add ``more`` to its description."""
        from tauraft.storage.backup_file import BackupSource

        taken_at_s = read_header(reader.manifest.extra).wall_ns // 1_000_000_000
        return BackupSource(reader, self._about(reader) | more, taken_at_s)

    def _about(self, reader: SnapshotReader | MemorySnapshot) -> dict[str, Any]:
        header = read_header(reader.manifest.extra)
        at = datetime.fromtimestamp(header.wall_ns // 1_000_000_000, UTC)
        return {
            "namespace": self._roster.namespace,
            "cluster_id": self._roster.cluster_id.hex(),
            "revision": header.revision,
            "index": reader.meta.index,
            "at": at.isoformat(),
            "plugins": header.versions,
        }

    def _close_idle(self) -> None:
        now = self._clock.monotonic_ns()
        for identifier, backup in list(self._open.items()):
            if now - backup.used_ns > IDLE_NS:
                self._close(identifier)

    def _close(self, identifier: bytes) -> None:
        self._open.pop(identifier).source.close()

    def close(self) -> None:
        for identifier in list(self._open):
            self._close(identifier)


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
