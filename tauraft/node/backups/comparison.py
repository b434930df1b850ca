"""Tells whether the newest automatic backup has data that a member's log lacks (SAFETY 83).

This module only reads the storage. `tauraft recover`, ``resuming`` and ``folder`` decide what to do about the result.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import trio

from tauraft.limits import BACKUP_PIECE_BYTES
from tauraft.node.backups import catalog
from tauraft.node.backups.claims import FolderView
from tauraft.node.backups.storage import BackupStorage, StorageProblem
from tauraft.node.formation_records import LogEnd, LogSummary
from tauraft.records import dataclass
from tauraft.server.state_machine import Machine, read_header
from tauraft.storage.backup_file import manifest_in_head
from tauraft.storage.snapshot_store import Manifest, SnapshotCorrupt

COMPARISON_S: Final = 30.0


@dataclass(frozen=True, slots=True)
class Comparison:
    """``newer_backup`` is the URL of a backup that is ahead of the log. ``warnings`` also reports a failure to compare."""

    newer_backup: str = ""
    warnings: tuple[str, ...] = ()


def summarize(machine: Machine, end: LogEnd) -> LogSummary:
    """Describe a member whose state is ``machine``, and whose log reaches to ``end``."""
    return LogSummary(end, machine.state.revision, catalog.fingerprint_of(machine), machine.state.user_commands)


async def compare_with_backups(storage: BackupStorage, log: LogSummary) -> Comparison:
    """Compare a member's log with the newest backup."""
    problem = f"{storage.url} did not answer within {COMPARISON_S:g} s"
    try:
        with trio.move_on_after(COMPARISON_S):
            view = FolderView(None, await storage.list())
            # A cluster that an operator has displaced may have left backups with higher revisions.
            replaced = view.lineage[1:] if view.current == log.end.cluster_id else []
            newest = next(
                (one for one in catalog.complete_backups(view.listing) if one.cluster_id not in replaced), None
            )
            if newest is None or not await _is_ahead(storage, newest, log):
                return Comparison()
            url, at = f"{storage.url}/{newest.name}", f"{newest.taken_at:%Y-%m-%d %H:%M:%S} UTC"
            return Comparison(url, (f"the backup {url} of {at} has writes that this log lacks.",))
    except (StorageProblem, SnapshotCorrupt) as error:
        problem = str(error)
    return Comparison("", (f"an automatic backup may be newer than this log, and checking that failed: {problem}",))


async def is_within(storage: BackupStorage, backup: catalog.StoredBackup, term: int, index: int) -> bool:
    """Return whether a log of the backup's cluster that ends at this term and index is known to have all of its writes."""
    with suppress(SnapshotCorrupt):
        return not await _has_later_entry(storage, backup, term, index)
    return False


async def _has_later_entry(storage: BackupStorage, backup: catalog.StoredBackup, term: int, index: int) -> bool:
    # The log of a deposed leader can be longer than the backup, and still lack the entries of later terms.
    return backup.index > index or (await _read_manifest(storage, backup.name)).meta.term > term


async def _is_ahead(storage: BackupStorage, backup: catalog.StoredBackup, log: LogSummary) -> bool:
    if backup.cluster_id != log.end.cluster_id:
        is_later = backup.revision > log.revision
    else:
        is_later = await _has_later_entry(storage, backup, log.end.term, log.end.index)
    if is_later and backup.fingerprint == log.fingerprint:
        # Only sessions or members differ, unless a write came between the backup's fingerprint and its snapshot.
        return read_header((await _read_manifest(storage, backup.name)).extra).user_commands > log.user_commands
    return is_later


async def _read_manifest(storage: BackupStorage, name: str) -> Manifest:
    """Download only the beginning of a backup, and return its manifest."""
    head, download = bytearray(), trio.CancelScope()

    def collect(piece: bytes) -> None:
        head.extend(piece)
        if len(head) >= BACKUP_PIECE_BYTES:
            download.cancel()

    with download:
        await storage.read(name, collect)
    if (manifest := manifest_in_head(bytes(head))) is None:
        raise SnapshotCorrupt(f"{storage.url}/{name} has no readable manifest")
    return manifest
