"""Decides whether a new node may found a cluster, and restores the newest backup if there is one.

``watch`` polls the storage while the node is not a member. Formation asks ``verdict`` before it founds a cluster. If
this node then becomes the only first voter, ``restore`` writes its state. docs/internals/automatic-backups.md has the
rules, and SAFETY 56 their limits.
"""

from __future__ import annotations

import math
import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from functools import partial
from hashlib import blake2b
from random import Random
from typing import Final

import trio

from tauraft.core import Member
from tauraft.errors import TauraftError
from tauraft.formation import BackupVerdict, StopMark
from tauraft.limits import SECOND_NS
from tauraft.logs import get_logger
from tauraft.machine import Machine, Registry, RunInWorker, choose_floor
from tauraft.node import new_cluster
from tauraft.node.backups import catalog
from tauraft.node.backups.catalog import Listing, Sign, StoredBackup
from tauraft.node.backups.storage import BackupStorage, StorageProblem, read_sign
from tauraft.node.backups.writer import SIGN_EVERY_S, SILENCE_S
from tauraft.node.restored_size import size_warnings
from tauraft.records import dataclass
from tauraft.replica import Clock, SnapshotMover
from tauraft.storage.backup_file import BackupFile
from tauraft.storage.file_system import open_private
from tauraft.storage.log_store import LogStore, StorageError
from tauraft.storage.snapshot_store import SnapshotCorrupt, SnapshotStore

POLL_S: Final = 1.0
SILENT_POLLS: Final = round(SILENCE_S / POLL_S)
FRESH_S: Final = 3.0  # how long a verdict holds after the poll that produced it
ASKED_S: Final = 15.0  # how long a node counts as a founder after it has asked for a verdict
CLAIM_S: Final = 1.0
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
        storage: BackupStorage,
        namespace: str,
        registry: Registry,
        clock: Clock,
        random: Random,
        run_in_worker: RunInWorker,
        scratch: str,
    ) -> None:
        """Set up the restorer. ``scratch`` is the path of a directory that it may create and delete for downloads."""
        self._storage, self._namespace, self._registry = storage, namespace, registry
        self._clock, self._random, self._run_in_worker, self._scratch = clock, random, run_in_worker, scratch
        self._verdict = BackupVerdict(f"waiting for an answer from the backup storage {storage.url}")
        self._judged_at_s = self._asked_at_s = -math.inf
        self._wanted = trio.Event()
        self._sign: bytes | None = None
        self._silent_polls = -1  # for how many polls ``_sign`` has been the same; -1 if it is unknown
        self._has_seen_life = False
        self._has_rival = False  # whether the last listing came with a fresh sign of life of another cluster
        self._stopped_cluster = ""  # the id of the cluster that was marked as stopped before this node's claim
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

    def stop_mark(self) -> StopMark | None:
        """Return the mark of a stopped cluster, if the last read of the storage has found one."""
        sign = Sign.decode(self._sign)
        if sign.is_stopped and self._silent_polls >= 0:
            with suppress(ValueError):  # the file may contain anything
                return StopMark(bytes.fromhex(sign.cluster_id), sign.nonce)
        return None

    async def watch(self) -> None:
        """Keep the verdict up to date, until cancelled."""
        shutil.rmtree(self._scratch, ignore_errors=True)  # a crash may have left a download behind
        while True:
            self._wanted = trio.Event()
            await self._poll("", is_founder=trio.current_time() - self._asked_at_s <= ASKED_S)
            with trio.move_on_after(POLL_S):
                await self._wanted.wait()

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
        own, has_claimed = cluster_id.hex(), False
        sign = partial(self._write_sign, own, host)
        while True:
            began_s = trio.current_time()
            await self._poll(own, is_founder=True)
            if self._has_rival:
                return False
            if self._verdict.obstacle:
                has_claimed = False
                waiting(self._verdict.obstacle)
                await trio.sleep(POLL_S)
            elif has_claimed:
                break
            else:
                await sign()
                has_claimed = True
                # A rival may have read the sign just before this write, and its own write may be just as slow.
                await trio.sleep(max(CLAIM_S, 2 * (trio.current_time() - began_s)))
        if self._loaded is None:
            return True
        backup, machine, self._loaded = self._loaded.backup, self._loaded.machine, None
        now_ns = self._clock.wall_ns()
        floor = choose_floor(max(self._highest, machine.revision), now_ns, machine.wall_ns)
        self._highest = floor.revision
        async with trio.open_nursery() as tasks:

            async def keep_signing() -> None:
                while True:
                    await trio.sleep(SIGN_EVERY_S)
                    await sign()

            tasks.start_soon(keep_signing)
            waiting(f"this node is restoring the backup {self._storage.url}/{backup.name}")
            old = new_cluster.OldState(machine, backup.cluster_id)
            hold_off_s = max(session_ttl_s, machine.needed_hold_off_ns() / SECOND_NS)
            await new_cluster.write_first_state(old, me, floor.revision, snapshots, make_log, hold_off_s=hold_off_s)
            tasks.cancel_scope.cancel()
        _log.warning(
            "%s: restored the backup %s/%s, which is %s old (taken at %s). %s. Locks and cron runs wait for %g s, and "
            "fencing tokens and ids continue above %d",
            self._namespace,
            self._storage.url,
            backup.name,
            timedelta(seconds=max(0, now_ns // SECOND_NS - int(backup.taken_at.timestamp()))),
            backup.taken_at.isoformat(),
            "The old cluster stopped gracefully"
            if backup.cluster_id == self._stopped_cluster and not self._damaged
            else "Any later writes of the old cluster are lost",
            hold_off_s,
            floor.revision,
        )
        for warning in size_warnings(machine, memory_limit_bytes) + ([] if floor.is_certain else [_WRONG_CLOCK]):
            _log.warning("%s: %s", self._namespace, warning)
        return True

    async def _write_sign(self, cluster_id: str, host: str) -> None:
        sign = Sign(cluster_id, host, self._highest, False, self._random.randbytes(8).hex())
        with suppress(StorageProblem):  # a full bucket must not prevent a restore, and the writer will report it
            await self._storage.write(catalog.SIGN_FILE, [sign.encode()])

    async def _poll(self, own: str, *, is_founder: bool) -> None:
        """Update the verdict. ``own`` is the id of the cluster that this node has already founded, if any."""
        try:
            # Read the sign first. If it says that the cluster has stopped, the listing then has the final backup.
            sign = await self._read_sign()
            if is_founder:
                self._verdict = await self._judge(sign, await self._storage.list(), own)
                self._judged_at_s = trio.current_time()
        except StorageProblem as problem:
            self._silent_polls = -1  # the old cluster may have been unable to write, too
            self._verdict = BackupVerdict(f"{_UNREACHABLE}: {problem}")

    async def _read_sign(self) -> Sign:
        found = await read_sign(self._storage)
        if self._silent_polls >= 0 and found == self._sign:
            self._silent_polls += 1
        else:
            self._has_seen_life = self._silent_polls >= 0
            self._sign, self._silent_polls = found, 0
        return Sign.decode(found)

    async def _judge(self, sign: Sign, listing: Listing, own: str) -> BackupVerdict:
        url, backups = self._storage.url, catalog.all_backups(listing)
        self._highest = max([self._highest, sign.revision, *(backup.revision for backup in backups)])
        self._has_rival = False
        if sign.cluster_id != own:
            self._stopped_cluster = sign.cluster_id if sign.is_stopped else ""
        if not self._is_gone(sign, listing, own):
            self._loaded, self._has_rival = None, self._has_seen_life
            return BackupVerdict(self._why_waiting_for_silence(sign))
        if not backups:
            self._loaded = None
            await self._storage.write(catalog.PROBE_FILE, [b"tauraft checks with this file that it can write here.\n"])
            listing = await self._storage.list()
            if catalog.PROBE_FILE not in listing or catalog.all_backups(listing):
                return BackupVerdict(f"{_UNREACHABLE}: the listing of {url} does not show what was just written")
            return BackupVerdict()
        for backup in backups:
            if backup.is_complete(listing) and backup not in self._damaged:
                verdict = await self._judge_backup(backup)
                if self._loaded is None or self._loaded.machine.has_data or self._damaged.isdisjoint(backups):
                    return verdict
                break  # a backup without data is no substitute for a damaged one
            if not backup.is_complete(listing) and backup not in self._cut_off:
                self._cut_off.add(backup)
                _log.warning("%s: skipped %s/%s, because its upload was cut off", self._namespace, url, backup.name)
        return BackupVerdict(
            f"every backup with data in {url} is incomplete or damaged. Put an intact one there, or delete them all to "
            "begin with an empty cluster"
        )

    def _is_gone(self, sign: Sign, listing: Listing, own: str) -> bool:
        """Return whether the storage shows that no other cluster is running."""
        if self._sign is None and not catalog.all_backups(listing):
            return True  # no cluster has ever used this folder
        # A cluster that has stopped says nothing about another one that has written a newer backup.
        newest = catalog.complete_backups(listing)[:1]
        has_stopped = sign.is_stopped and all(backup.cluster_id == sign.cluster_id for backup in newest)
        return has_stopped or (bool(own) and sign.cluster_id == own) or self._silent_polls >= SILENT_POLLS

    def _why_waiting_for_silence(self, sign: Sign) -> str:
        url = self._storage.url
        if self._has_seen_life:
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
