"""Decides whether a new node may found a cluster, and restores the newest backup if there is one.

``watch`` polls the storage while the node is not a member. Formation asks ``verdict`` before it founds a cluster. If
this node then becomes the only first voter, ``restore`` writes its state. docs/internals/automatic-backups.md has the
rules, and SAFETY 56, 85 and 86 their limits.
"""

from __future__ import annotations

import math
import os
import shutil
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import timedelta
from hashlib import blake2b
from random import Random
from typing import Final

import trio

from tauraft.core import Member
from tauraft.errors import TauraftError
from tauraft.formation import BackupVerdict, Dissolved
from tauraft.limits import SECOND_NS
from tauraft.node import new_cluster
from tauraft.node.backups import catalog
from tauraft.node.backups.catalog import Sign, StoredBackup
from tauraft.node.backups.claims import FolderView
from tauraft.node.backups.folder import POLL_S, SILENCE_S, BackupFolder, Silence
from tauraft.node.backups.gaps import covers_stop
from tauraft.node.backups.storage import StorageProblem
from tauraft.node.backups.writer import SIGN_EVERY_S
from tauraft.node.restored_size import size_warnings
from tauraft.records import dataclass
from tauraft.server.replica import Clock, SnapshotMover
from tauraft.server.state_machine import Machine, Registry, RunInWorker, choose_floor
from tauraft.storage.backup_file import BackupFile
from tauraft.storage.file_system import open_private
from tauraft.storage.log_store import LogStore, StorageError
from tauraft.storage.snapshot_store import SnapshotCorrupt, SnapshotStore
from tauraft.util.logs import get_logger

FRESH_S: Final = 3.0  # how long a verdict holds after the poll that produced it
ASKED_S: Final = 15.0  # how long a node counts as a founder after it has asked for a verdict
LOAD_AGAIN_S: Final = 60.0  # how long to wait before downloading a backup again that could not be loaded
_UNREACHABLE: Final = "this node forms no cluster until it can see whether there is a backup to restore"
_WRONG_CLOCK: Final = (
    "this host's clock is behind the old cluster's data, so one of the clocks is or was wrong. Fencing tokens and ids "
    "may repeat if another cluster was restored from this data without writing to the backup storage"
)
_log = get_logger("tauraft.node")


@dataclass(frozen=True, slots=True)
class _Loaded:
    backup: StoredBackup
    machine: Machine


class Restorer:
    def __init__(
        self,
        folder: BackupFolder,
        namespace: str,
        registry: Registry,
        clock: Clock,
        random: Random,
        run_in_worker: RunInWorker,
        scratch: str,
    ) -> None:
        """Set up the restorer. ``scratch`` is the path of a directory that it may create and delete for downloads."""
        self._folder, self._storage, self._namespace, self._registry = folder, folder.storage, namespace, registry
        self._clock, self._random, self._run_in_worker, self._scratch = clock, random, run_in_worker, scratch
        self._verdict = BackupVerdict(f"waiting for an answer from the backup storage {self._storage.url}")
        self._judged_at_s = self._asked_at_s = -math.inf
        self._wanted = trio.Event()
        self.has_polled = trio.Event()
        self.has_restored = False  # whether ``restore`` has found a backup
        self._silence = Silence()
        self._has_ended = False
        self._has_rival = False  # whether the last listing came with a fresh sign of life of another cluster
        self._stop_mark = Sign()  # the mark that the folder had before this node's claim, if any
        self._highest = 0  # the highest revision that the storage has shown
        self._loaded: _Loaded | None = None
        self._damaged: set[StoredBackup] = set()
        self._cut_off: set[StoredBackup] = set()  # the incomplete backups that have been logged
        self._unusable: tuple[StoredBackup, str, float] | None = None  # with the reason, and when to try again

    def verdict(self) -> BackupVerdict:
        """Return whether this node may found a cluster now. Only a node that asks downloads a backup."""
        now_s = trio.current_time()
        if now_s - self._asked_at_s > ASKED_S:
            self._wanted.set()
        self._asked_at_s = now_s
        if not self._verdict.obstacle and now_s - self._judged_at_s > FRESH_S:
            return BackupVerdict(f"waiting for an answer from the backup storage {self._storage.url}")
        return self._verdict

    def has_cluster_ended(self) -> bool:
        """Return whether the last poll has shown that a cluster has used the folder, and has stopped or fallen silent."""
        return self._has_ended

    async def watch(self, dissolved: Sequence[Dissolved] = ()) -> None:
        """Keep the verdict up to date, until cancelled or until the cluster that ``dissolved`` leads to has ended."""
        shutil.rmtree(self._scratch, ignore_errors=True)  # a crash may have left a download behind
        while True:
            self._wanted = trio.Event()
            await self._poll("", is_founder=trio.current_time() - self._asked_at_s <= ASKED_S)
            self.has_polled.set()
            if dissolved and self._shows_end_of_kept_cluster(dissolved):
                return
            with trio.move_on_after(POLL_S):
                await self._wanted.wait()

    def _shows_end_of_kept_cluster(self, dissolved: Sequence[Dissolved]) -> bool:
        kept = dissolved[-1].into
        if self._folder.view.current == kept.hex():
            return self._has_ended
        # Only an operator dissolves a cluster with data, and that choice outlasts any silence (SAFETY 84).
        return self._folder.is_superseded(kept, [one for one in dissolved if one.had_data or not self._has_ended])

    async def restore(
        self,
        me: Member,
        cluster_id: bytes,
        host: str,
        snapshots: SnapshotMover,
        make_log: Callable[[], LogStore],
        waiting: Callable[[str], object],
        *,
        session_ttl_s: float,
        memory_limit_bytes: int | None = None,
    ) -> bool:
        """Write the newest backup as the first state of the cluster ``cluster_id``, whose only voter is ``me``.

        The member's log must be empty. If the storage has no backup, only claim it. This waits for as long as the verdict
        has an obstacle, and passes that to ``waiting``. ``watch`` must have ended. Return False, without having written
        any state, if another cluster turns out to be running.

        The hold-off lasts at least ``session_ttl_s``, because the old replicas probably had this node's TTL, even if the
        backup shows none of their sessions.
        """
        own = cluster_id.hex()
        while True:
            await self._poll(own, is_founder=True)
            if self._has_rival:
                return False
            if not (obstacle := self._verdict.obstacle):
                now_ns, generation = self._clock.wall_ns(), self._folder.view.generation + 1
                if self._loaded is not None:
                    machine = self._loaded.machine
                    floor = choose_floor(max(self._highest, machine.state.revision), now_ns, machine.state.wall_ns)
                    generation = floor.revision
                try:
                    if not await self._claim(Sign(own, host, self._highest, peer_id=me.peer_id), generation):
                        return False
                    break
                except StorageProblem as problem:
                    obstacle = f"this node forms no cluster until it has claimed the backup folder: {problem}"
                    await trio.sleep(self._random.uniform(0, 2 * POLL_S))  # so that two bidders do not collide again
            waiting(obstacle)
            await trio.sleep(POLL_S)
        if self._loaded is None:
            return True
        backup, self._loaded, self.has_restored = self._loaded.backup, None, True
        async with trio.open_nursery() as tasks:

            async def keep_signing() -> None:
                while True:
                    await trio.sleep(SIGN_EVERY_S)
                    with suppress(StorageProblem):  # the node checks the folder again before it serves
                        if (await self._folder.read()).current == own:
                            await self._folder.sign(Sign(own, host, floor.revision, peer_id=me.peer_id))

            tasks.start_soon(keep_signing)
            waiting(f"this node is restoring the backup {self._storage.url}/{backup.name}")
            old = new_cluster.OldState(machine, backup.cluster_id)
            hold_off_s = max(session_ttl_s, machine.hold_off.needed_ns() / SECOND_NS)
            await new_cluster.write_first_state(old, me, floor.revision, snapshots, make_log, hold_off_s=hold_off_s)
            tasks.cancel_scope.cancel()
        missing = self._missing_after(backup)
        if missing:
            self._folder.gaps.note_loss(missing, "it was missing or damaged at the restore", trio.current_time())
        _log.warning(
            "%s: restored the backup %s/%s, which is %s old (taken at %s). %s. Locks and cron runs wait for %g s, and "
            "fencing tokens and ids continue above %d",
            self._namespace,
            self._storage.url,
            backup.name,
            timedelta(seconds=max(0, now_ns // SECOND_NS - int(backup.taken_at.timestamp()))),
            backup.taken_at.isoformat(),
            "The old cluster stopped gracefully"
            if backup.cluster_id == self._stop_mark.cluster_id and not missing
            else "Any later writes of the old cluster are lost",
            hold_off_s,
            floor.revision,
        )
        for warning in size_warnings(machine, memory_limit_bytes) + ([] if floor.is_certain else [_WRONG_CLOCK]):
            _log.warning("%s: %s", self._namespace, warning)
        return True

    def _missing_after(self, backup: StoredBackup) -> str:
        """Return the name of a backup that is known to have had writes which ``backup`` lacks, or ""."""
        if not covers_stop(backup, self._stop_mark):
            return self._stop_mark.backup
        lost = [one for one in self._damaged if one > backup and one.fingerprint != backup.fingerprint]
        return max(lost).name if lost else ""

    async def _claim(self, own: Sign, generation: int) -> bool:
        """Claim the folder. Return False if it has changed since the last poll. Raises ``StorageProblem``."""
        folder, judged = self._folder, self._folder.view
        replaced = {judged.current, self._loaded.backup.cluster_id if self._loaded else ""} - {"", own.cluster_id}
        predecessors = tuple(sorted(replaced, key=lambda one: one == judged.current))  # the source of the data first
        async with folder.turn(own.cluster_id):
            view = folder.view
            if (view.activity, view.backups) != (judged.activity, judged.backups):
                return False
            cutoffs = await folder.claim(own, generation, predecessors, self._loaded.backup if self._loaded else None)
        await folder.write_cutoffs(cutoffs)
        return True

    async def _poll(self, own: str, *, is_founder: bool) -> None:
        """Update the verdict. ``own`` is the id of the cluster that this node has already founded, if any."""
        try:
            view = await self._folder.read()
            self._silence.note(view)
            self._has_ended = not view.is_unused and (view.is_stopped or self._silence.is_long_enough)
            if is_founder:
                self._verdict = await self._judge(view, own)
                self._judged_at_s = trio.current_time()
        except StorageProblem as problem:
            self._silence = Silence()  # the old cluster may have been unable to write, too
            self._has_ended, self._verdict = False, BackupVerdict(f"{_UNREACHABLE}: {problem}")

    async def _judge(self, view: FolderView, own: str) -> BackupVerdict:
        url, sign, listing, backups = self._storage.url, view.sign, view.listing, view.backups_to_restore
        self._highest = max([self._highest, view.generation, sign.revision, *(one.revision for one in view.backups)])
        self._has_rival = False
        if sign.cluster_id != own:
            self._stop_mark = sign if sign.is_stopped else Sign()
        if mark := self._folder.move_mark:
            return BackupVerdict(
                f"the cluster {sign.cluster_id} is moving to {url}, and its old folder may have later backups. If the "
                f"cluster has stopped, copy the old folder again, and overwrite existing files such as {catalog.SIGN_FILE}. "
                f"If this node still waits then, or if that folder is lost, delete {url}/{mark} to restore this copy"
            )
        if not (view.is_unused or self._has_ended or (own and sign.cluster_id == own)):
            self._loaded, self._has_rival = None, self._silence.was_broken
            return BackupVerdict(self._why_waiting_for_silence(sign))
        if view.needs_other_key(self._folder.key_names()):
            return BackupVerdict(
                f"{url} belongs to a cluster with the key {' or '.join(sign.key_names)}, which this node does not have. "
                "Give this node that key, or another backup_url. If the key is lost, run `tauraft claim-backups "
                f"--cluster {view.current}` with the new key"
            )
        if view.rival and not view.has_had_no_data:
            return BackupVerdict(
                f"two clusters have used {url}: it names {view.current}, but also has later backups of {view.rival}. "
                "Choose the one to restore with `tauraft claim-backups --cluster ID`"
            )
        if not view.backups:
            self._loaded = None
            return await self._judge_without_backups(view)
        has_final = not sign.backup or any(covers_stop(one, sign) for one in catalog.complete_backups(listing))
        if not has_final and not self._silence.is_long_enough:  # a copy of a folder gets its files in any order
            return BackupVerdict(
                f"waiting up to {SILENCE_S:g} s for the old cluster's final backup, {url}/{sign.backup}"
            )
        for backup in backups:
            if backup.is_complete(listing) and backup not in self._damaged:
                verdict = await self._judge_backup(backup)
                if self._loaded is None or self._loaded.machine.state.has_data or self._damaged.isdisjoint(backups):
                    return verdict
                break  # a backup without data is no substitute for a damaged one
            if not backup.is_complete(listing) and backup not in self._cut_off:
                self._cut_off.add(backup)
                _log.warning("%s: skipped %s/%s, because its upload was cut off", self._namespace, url, backup.name)
        if len(backups) < len(view.backups):
            self._loaded = None
            return BackupVerdict(
                f"an operator has given {url} to the cluster {view.current}, which has no intact backup there. Start that "
                "cluster with this backup_url. To restore a displaced cluster instead, run `tauraft claim-backups "
                "--cluster ID`"
            )
        return BackupVerdict(
            f"every backup with data in {url} is incomplete or damaged. Put an intact one there, or delete the folder to "
            "begin with an empty cluster"
        )

    async def _judge_without_backups(self, view: FolderView) -> BackupVerdict:
        url = self._storage.url
        if copied := sorted(name for name in view.listing if ".tar" in name):
            return BackupVerdict(
                f"{url} has no automatic backup, but {copied[0]} may be a manual one. Pass it to `tauraft restore` and "
                "start that node with this backup_url, or move the file away to begin with an empty cluster"
            )
        if view.sign.has_data or catalog.generation_at(view.generation):
            return BackupVerdict(
                f"a cluster with data has used {url}, but no backup is there; a lifecycle rule may have deleted it. Put "
                "a backup back under its old name, or delete the folder to begin with an empty cluster"
            )
        await self._storage.write(catalog.PROBE_FILE, [b"tauraft checks with this file that it can write here.\n"])
        listing = await self._storage.list()
        if catalog.PROBE_FILE not in listing or catalog.all_backups(listing):
            return BackupVerdict(f"{_UNREACHABLE}: the listing of {url} does not show what was just written")
        return BackupVerdict(must_restore=not view.is_unused)  # only a sole first voter claims a later generation

    def _why_waiting_for_silence(self, sign: Sign) -> str:
        url = self._storage.url
        if self._silence.was_broken:
            return (
                f"a cluster on {sign.host} still writes to {url}, so this node does not form a second one. Let this "
                f"node reach that cluster (check peers, discovery and the key), or stop that cluster and wait "
                f"{SILENCE_S:g} s, or give this node another backup_url"
            )
        return f"watching {url} for {SILENCE_S:g} s, to make sure that the cluster which wrote there has stopped"

    async def _judge_backup(self, backup: StoredBackup) -> BackupVerdict:
        if self._loaded is not None and self._loaded.backup == backup:
            return BackupVerdict(must_restore=True)
        if self._unusable is not None and self._unusable[0] == backup and trio.current_time() < self._unusable[2]:
            return BackupVerdict(self._unusable[1])
        self._loaded, where = None, f"{self._storage.url}/{backup.name}"
        self._verdict = BackupVerdict(f"this node is loading the backup {where}")
        try:
            machine = await self._load(backup)
        except (TauraftError, StorageError, OSError) as error:
            obstacle = (
                f"this node cannot restore the newest backup, {where}, and does not fall back to an older one: {error}. "
                "Remove the cause, or move that backup away"
            )
            self._unusable = backup, obstacle, trio.current_time() + LOAD_AGAIN_S
            return BackupVerdict(obstacle)
        finally:
            shutil.rmtree(self._scratch, ignore_errors=True)
        if machine is not None:
            self._loaded = _Loaded(backup, machine)
            self._wanted.set()
        # The download may have taken long, so only the next poll can show that the old cluster is still gone.
        return self._verdict

    async def _load(self, backup: StoredBackup) -> Machine | None:
        """Download and load ``backup``. Return None if it is damaged, or has been deleted."""
        shutil.rmtree(self._scratch, ignore_errors=True)
        os.makedirs(f"{self._scratch}/snapshots", mode=0o700)
        path, digest = f"{self._scratch}/backup.tar", blake2b(digest_size=catalog.DIGEST_BYTES)
        with open(path, "wb", opener=open_private) as file:

            def add(piece: bytes) -> None:
                digest.update(piece)
                file.write(piece)

            if not await self._storage.read(backup.name, add):
                return None
            if file.tell() != backup.size_bytes:
                raise StorageProblem(f"the download of {self._storage.url}/{backup.name} was cut off")
        if digest.hexdigest() != backup.checksum:
            self._damaged.add(backup)
            _log.error(
                "%s: skipped %s/%s, because it is damaged; the writes that only this backup has are lost",
                self._namespace,
                self._storage.url,
                backup.name,
            )
            return None
        store, machine = SnapshotStore(f"{self._scratch}/snapshots"), Machine(self._registry)
        await self._run_in_worker(lambda: BackupFile(path).copy_into(store))
        mover = SnapshotMover(store, self._clock, self._run_in_worker, self._namespace)
        await mover.read_ahead(machine)
        if mover.restore_newest(machine, 0) is None:
            raise SnapshotCorrupt("its snapshot cannot be read")
        if mover.missing is not None:
            raise mover.missing
        return machine
