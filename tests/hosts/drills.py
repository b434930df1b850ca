"""Plays an operator who rehearses restores and moves the backups, with the commands of the manual.

Each method raises ``Fault`` if it has not had its effect, so no step passes by doing nothing. ``steps`` decides what happens
to production meanwhile.
"""

from __future__ import annotations

import shutil
import tempfile
from pathlib import Path

from tauraft.node.backups.catalog import StoredBackup, complete_backups
from tests.docs.runbooks import steps_of
from tests.hosts.deployments import Controller, Fault
from tests.hosts.pods import Pods
from tests.hosts.traffic import DRILL_NOTE, REQUEST_TIMEOUT_S, Traffic, write_faults


def backups_in(bucket: Path) -> list[StoredBackup]:
    return complete_backups({file.name: file.stat().st_size for file in bucket.glob("*/*.tar")})


class Drills:
    def __init__(self, pods: Pods, controller: Controller, traffic: Traffic) -> None:
        self._pods, self._until, self._traffic = pods, controller.until, traffic
        self._rehearsed: list[Path] = []  # the copies that a drill has claimed, and that production has not used
        self._drill_ids: set[str] = set()

    def production_backups(self) -> list[StoredBackup]:
        """Return the newest first. A move may have brought a drill's backups, whose revisions say nothing about production."""
        return [backup for backup in backups_in(self._pods.bucket) if backup.cluster_id not in self._drill_ids]

    def download(self) -> tuple[Path, dict[str, str]]:
        """Copy the newest backup to an empty directory. Return the file, and the notes that it must have."""
        backup, notes = self._backup_with_notes()
        (source,) = self._pods.bucket.glob(f"*/{backup.name}")
        directory = tempfile.mkdtemp(prefix="drill-", dir=self._pods.root)
        return shutil.copyfile(source, Path(directory, "app.tar")), notes

    def rehearse(self) -> int:
        """Follow the runbook in a pod of production, and return the number of notes that it had to show."""
        (file, notes), (script,) = self.download(), steps_of("Rehearsing a restore")
        output = self._shell(f"cd {file.parent}\nunset $(env | grep -o '^TAURAFT_[A-Z_]*')\n{script}")
        self._expect_notes(notes, {key: key for key in output.split()})
        return len(notes)

    def rehearse_in_a_copy(self, *, is_killed: bool) -> None:
        """Let an isolated replica with production's key restore from a copy of the bucket, and write a note there."""
        (_, notes), copy = self._backup_with_notes(), self._pods.create_bucket()
        shutil.copytree(self._pods.bucket, copy, dirs_exist_ok=True)
        copied = {backup.cluster_id for backup in backups_in(copy)}
        with self._pods.isolated(copy) as pod:
            self._until(lambda: pod.is_ready, "the drill to restore the copy")
            self._expect_notes(notes, pod.request("GET", "/notes", timeout_s=REQUEST_TIMEOUT_S))
            pod.request("PUT", f"/{DRILL_NOTE}", pod.name, timeout_s=REQUEST_TIMEOUT_S)
            self._until(lambda: backups_in(copy)[0].cluster_id not in copied, "the drill to write a backup")
            if not is_killed:
                pod.delete()
                self._until(pod.is_gone.is_set, "the drill to stop")
        self._drill_ids.add(backups_in(copy)[0].cluster_id)
        self._rehearsed.append(copy)

    def take_rehearsed_copy(self) -> Path:
        """Return the copy of the latest drill, which may be many steps old. Rehearse first if there is none."""
        if not self._rehearsed:
            self.rehearse_in_a_copy(is_killed=False)
        return self._rehearsed.pop()

    def copy_and_claim(self, old: Path, new: Path) -> None:
        self._shell(f"OLD={old} NEW={new}\n{steps_of('Moving to another bucket')[0]}")

    def finish_move(self, old: Path) -> None:
        """Delete the old bucket once the status shows a backup, and no warning about it."""

        def is_backed_up() -> bool:
            lines = self._shell(steps_of("Moving to another bucket")[-1]).splitlines()
            about_backups = [line for line in lines if "backup" in line]
            return len(about_backups) == 1 and about_backups[0].startswith("backup ")

        self._until(is_backed_up, "the status to show a backup and no warning", every_s=5.0)
        shutil.rmtree(old.resolve())

    def _backup_with_notes(self) -> tuple[StoredBackup, dict[str, str]]:
        def has_notes() -> bool:
            return any(self._traffic.notes_up_to(backup.revision) for backup in self.production_backups())

        self._until(has_notes, "a backup with a note", every_s=1.0)
        newest = self.production_backups()[0]
        return newest, self._traffic.notes_up_to(newest.revision)

    def _expect_notes(self, notes: dict[str, str], shown: dict[str, str]) -> None:
        if faults := write_faults(notes, shown):
            raise Fault(f"in the backup that a drill has restored, {faults[0]}")

    def _shell(self, script: str) -> str:
        """Run ``script`` in a pod of production, and return its output."""
        pod, output = self._pods.ready[-1], self._pods.root / "runbook.out"
        if not pod.execute(("sh", "-ec", f"exec >{output}\n{script}")):
            raise Fault(f"these commands failed in {pod.name}:\n{script}")
        return output.read_text()
