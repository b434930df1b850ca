"""Generates a backup folder and a member's records from a seed, and shows what the product's code makes of them."""

from __future__ import annotations

from datetime import UTC, datetime
from random import Random
from types import SimpleNamespace
from typing import Any

import trio

from tauraft.errors import DataDirectoryError
from tauraft.node.backups.catalog import SIGN_FILE, Sign, StoredBackup
from tauraft.node.backups.claims import Claim, Cutoff
from tauraft.node.backups.folder import SILENCE_S, BackupFolder
from tauraft.node.backups.resuming import FolderChecks
from tauraft.node.backups.writer import BackupWriter
from tauraft.node.formation_records import FolderRecord
from tauraft.simulator.backup_storage import MemoryBackupStorage

OWN, OTHER, THIRD = CLUSTERS = "a" * 32, "b" * 32, "c" * 32
KEYS = [("11111111",)] * 3 + [("22222222",), ()]
REVISIONS = (1, 5, 9)
Stub: Any = SimpleNamespace
CLOCK = Stub(wall_ns=lambda: 0, monotonic_ns=lambda: 0)


class Situation:
    """A member of the cluster ``OWN`` with its folder. Call only one of the async methods, because both write."""

    def __init__(self, seed: int) -> None:
        random, flags = Random(seed), (False, True)
        pick = random.choice
        self.storage = MemoryBackupStorage()
        self.storage.delay_s = lambda: 0
        names = [Claim(1, OWN).name] * pick(flags)
        for generation in range(2, pick((2, 3, 3, 4))):
            predecessor = pick((OWN, OWN, OTHER, THIRD))
            successor = pick([one for one in CLUSTERS if one != predecessor])
            names += [Claim(generation, successor, pick(KEYS), (predecessor,)).name]
            names += [Cutoff(generation, predecessor, pick(REVISIONS)).name] * pick((0, 1, 1))
        taken_at = datetime(2020, 1, 1, tzinfo=UTC)
        for cluster_id in CLUSTERS:
            names += [StoredBackup(pick(REVISIONS), 1, taken_at, cluster_id, "0" * 16, 1, "0" * 16).name] * pick(flags)
        sign = Sign(
            pick((OWN, *CLUSTERS)),
            revision=pick(REVISIONS),
            is_stopped=pick(flags),
            peer_id=pick(("me", "peer", "peer")),
            has_data=pick((True, *flags)),
            key_names=pick(KEYS),
            index=pick((1, 2, 2)),
            may_return=pick(flags),
        )
        self.storage.files = dict.fromkeys(names, b"x")
        self.storage.files |= pick([{SIGN_FILE: sign.encode()}] * 8 + [{SIGN_FILE: b"{"}, {}])
        keys = pick(KEYS)
        self.folder = BackupFolder(self.storage, random, lambda: keys)
        self.folder.predecessors = pick([()] * 4 + [(OTHER,)])
        self.folder.record = FolderRecord(
            url=pick(("", "", self.storage.url, "memory://elsewhere")),
            saved_revision=pick(REVISIONS),
            restored_from=pick([()] * 9 + [(OTHER,)]),
            suspects_copy=pick((False, False, *flags)),
        )
        self.revision, self.has_leader, self.has_record = pick(REVISIONS), pick(flags), pick(flags)
        self.is_disposable, self.has_run = pick((True, *flags)), pick((True, True, *flags))
        self.events: list[object] = []

    async def start(self) -> str:
        """Return what the member does when it starts from its disk."""

        async def is_running() -> bool:
            self.events.append("searches for a leader")
            return self.has_leader

        folder = self.folder
        disk = Stub(
            path="/disk",
            member=Stub(cluster_id=bytes.fromhex(OWN), peer_id="me", me="me", founders=()),
            is_disposable=self.is_disposable,
            read_revision=lambda: self.revision,
            read_log_end=lambda: (0, 2),
            records=Stub(
                has_folder_record=lambda: self.has_record,
                load_folder_record=lambda: folder.record,
                save_folder_record=self.events.append,
                load_predecessors=lambda: folder.predecessors,
                load_unchecked=lambda: None,
                delete_predecessors=lambda: self.events.append("deletes its predecessors"),
                load_dissolved=tuple,
            ),
        )
        checks = FolderChecks(folder, disk, "host", CLOCK, Random(0))
        try:
            with trio.move_on_after(2 * SILENCE_S if folder.record.restored_from else 1.5):
                may_resume = await checks.may_resume(self.events.append, is_running, has_run=self.has_run)
                return "resumes" if may_resume else "becomes new"
        except DataDirectoryError as refusal:
            self.events.append(str(refusal))
            return "is refused"
        return "waits"

    async def run(self) -> tuple[str, str]:
        """Return the standing of the member if it is already running, and what its writer does."""
        replica = Stub(
            roster=Stub(
                namespace="/raft/test",
                cluster_id=bytes.fromhex(OWN),
                peer_id="me",
                is_removed=False,
                whereabouts=Stub(host="host"),
            ),
            clock=CLOCK,
            machine=Stub(state=Stub(revision=self.revision, has_data=True), applied_term=0),
            raft=Stub(leader="me" if self.has_leader else None, term=0, last_index=2, log=Stub(last_term=0)),
        )
        writer = self.writer = BackupWriter(replica, Stub(), self.folder, Random(0), interval_s=1, keep=1)
        before = self.storage.files.get(SIGN_FILE)
        await writer._try_to_sign(is_recovering=False)
        actions = {
            "signs": self.storage.files.get(SIGN_FILE) != before,
            "backs up": writer._is_due({}),
            "ends": writer.cluster_ended.is_set(),
        }
        return writer._standing.name, ", ".join(action for action, is_taken in actions.items() if is_taken)
