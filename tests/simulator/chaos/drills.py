"""Plays an operator who rehearses restores and moves the backup folder, for the steps of ``orchestrator.py``.

The clients never reach a drill. If production ever continues from a drill's data, their history shows the lost writes.
"""

from __future__ import annotations

from contextlib import suppress
from random import Random

import trio

from tauraft.discovery.discovery import Discoverer
from tauraft.errors import DataDirectoryError
from tauraft.node.backups.folder import BackupFolder
from tauraft.node.backups.storage import StorageProblem
from tauraft.node.formation_records import FolderRecord
from tauraft.simulator.backup_storage import MemoryBackupStorage
from tests.simulator.chaos.pods import Pod
from tests.simulator.deployment import records_of


class Drill(Pod):
    """A pod that finds no other pod, and that may refuse to serve."""

    def discoverers(self) -> list[Discoverer]:
        return []

    def mark_as_restored_from(self, cluster_id: str) -> None:
        """Give this stopped pod the records that `tauraft restore` leaves."""
        records = records_of(self)
        records.save_folder_record(FolderRecord())
        records.save_origin(cluster_id, records, is_restore=True)

    def _on_failure(self, error: BaseException | None) -> None:
        if not isinstance(error, DataDirectoryError):
            super()._on_failure(error)
        assert self._scope is not None
        self._scope.cancel()


def copy_of(storage: MemoryBackupStorage, url: str) -> MemoryBackupStorage:
    copy = MemoryBackupStorage()
    copy.url, copy.files, copy.delay_s = url, dict(storage.files), storage.delay_s
    return copy


async def claim_backups(storage: MemoryBackupStorage, cluster_id: str, random: Random) -> None:
    """Repeat `tauraft claim-backups` until it succeeds."""
    while True:
        folder = BackupFolder(storage, random)
        with suppress(StorageProblem):
            if await folder.give_to(cluster_id, await folder.read()):
                return
        await trio.sleep(1)
