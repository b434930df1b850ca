"""Writes one member's automatic backups and signs of life (docs/internals/automatic-backups.md).

``run`` works beside the replica, and ``finish`` after the replica has stopped. Neither raises because of the storage.
They log each problem, and note it in the replica's ``BackupReport``. Each write follows a read of the folder, and
``cluster_ended`` reports if that read shows that the cluster is over (SAFETY 84).
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from hashlib import blake2b
from random import Random
from typing import Final

import trio

from tauraft.errors import TauraftError
from tauraft.limits import BACKUP_PIECE_BYTES, FINAL_BACKUP_S, SECOND_NS
from tauraft.node.backups import catalog
from tauraft.node.backups.catalog import Listing, Sign, StoredBackup
from tauraft.node.backups.claims import FolderView
from tauraft.node.backups.folder import POLL_S, SILENCE_S, BackupFolder, Silence
from tauraft.node.backups.gaps import is_ahead
from tauraft.node.backups.ownership import Standing, standing_in
from tauraft.node.backups.storage import StorageProblem
from tauraft.protocol.system import Tick
from tauraft.server.administration.backups import ASK_AGAIN_S, Backups
from tauraft.server.replica import BackupReport, Replica, confirm_read
from tauraft.server.state_machine import read_header
from tauraft.storage.backup_file import BackupSource
from tauraft.storage.log_store import StorageError, StorageFull
from tauraft.storage.memory_snapshot import MemorySnapshot
from tauraft.storage.snapshot_store import SnapshotReader
from tauraft.util.logs import get_logger

SIGN_EVERY_S: Final = SILENCE_S / 3
LOOK_AGAIN_S: Final = 2.0  # how often a member without a duty checks whether it has lost its leader
RETRY_S: Final = 10.0
QUICK_RETRY_S: Final = 1.0  # for the sign of life and the final backup
RENEW_AFTER_S: Final = 12 * 3_600.0  # half of the lowest age at which lifecycle rules expire an object
RIVAL_S: Final = 60.0  # how long another cluster counts as running after its last sign of life
LOG_AGAIN_S: Final = 30.0  # limits the log when the text of a problem changes with each attempt
_FAILURES: Final = (StorageProblem, StorageError, OSError)
_READ_ONLY: Final = (Standing.IN_DOUBT, Standing.WRONG_KEY, Standing.RESTORE_PENDING)
_UNNAMED: Final = (Standing.FOREIGN, *_READ_ONLY)
_log = get_logger("tauraft.node")


class BackupWriter:
    def __init__(
        self,
        replica: Replica,
        backups: Backups,
        folder: BackupFolder,
        random: Random,
        *,
        interval_s: float,
        keep: int,
    ) -> None:
        self._replica, self._backups, self._storage, self._random = replica, backups, folder.storage, random
        self._folder = folder
        self.cluster_ended = trio.Event()
        self._interval_s, self._keep = interval_s, keep
        self._cluster_id = replica.roster.cluster_id.hex()
        self._report = replica.backup_report = BackupReport(replica.clock)
        self._has_signed = False
        self._lacks_folder, self._folder_regained = False, trio.Event()
        self._began_wall_s = replica.clock.wall_ns() / SECOND_NS
        self._has_seen_other_sign = False
        self._first_activity: object = None
        self._led_at_s = -math.inf  # when this member last knew a leader
        self._leaders_sign: tuple[bytes | None, float] | None = None  # with the time at which it was first read
        self._rival_until_s = -math.inf
        self._logged: dict[str, tuple[str, float]] = {}  # the last logged text of each problem, with the time

    async def run(self) -> None:
        """Write backups and signs of life whenever that is this member's duty, until cancelled."""
        async with trio.open_nursery() as tasks:
            tasks.start_soon(self.keep_signing)
            tasks.start_soon(self._keep_backing_up)

    async def back_up_now(self) -> bool:
        """Back up what the storage lacks while the replica still runs, even as a follower. Return whether that worked."""
        with suppress(*_FAILURES):  # ``finish`` tries again, and reports the problem
            listing = await self._list()
            if self._is_state_sound and self._is_due(listing):
                await self._back_up(is_final=False)
            return True
        return False

    async def finish(self, *, is_last_process: bool, may_return: bool = True) -> str:
        """Write the final backup. Call this after the replica has stopped, so that it acknowledges nothing more.

        ``is_last_process`` says that no standby is about to run the node again, and ``may_return`` that the
        other members should wait for this one if it is the only voter. Return why the backup failed, or "".
        """
        replica, is_saved = self._replica, False
        problem = f"{self._storage.url} did not take it within {FINAL_BACKUP_S:g} s"
        if not self._is_state_sound:
            _log.warning(
                "%s: this member writes no final backup, because its state is unusable", replica.roster.namespace
            )
            return "this member's state is unusable"
        self._storage.hurry()
        with trio.move_on_after(FINAL_BACKUP_S):
            while not is_saved:
                try:
                    listing = await self._list()
                    written = await self._back_up(is_final=True) if self._is_due(listing) else None
                    is_saved = True
                except _FAILURES as error:
                    problem = str(error)
                    await trio.sleep(QUICK_RETRY_S)
            if self._standing is Standing.SUPERSEDED and not replica.roster.is_removed:
                is_saved, problem = False, f"another cluster has replaced this one in {self._storage.url}"
            elif is_saved and self._standing in _UNNAMED and replica.machine.state.has_data:
                is_saved, problem = False, self._folder.why_not_restored(self._cluster_id)
            raft = replica.raft
            is_alone = raft.membership.voters | raft.membership.outgoing == {replica.roster.me}
            is_named = self._folder.view.current in ("", self._cluster_id) and self._standing not in _READ_ONLY
            may_sign = is_named and not self._has_rival
            newest, gaps = self._newest_own(self._folder.view.listing), self._folder.gaps
            has_all_writes = is_alone and replica.machine.applied_index == raft.last_index
            gaps.compare(newest, replica.machine, trio.current_time(), has_caught_up=has_all_writes)
            if gap := gaps.why_unprotected(replica.machine):
                is_saved, problem = False, gap
            elif is_last_process and has_all_writes and may_sign:
                mark = replace(self._own_sign(), is_stopped=True, may_return=may_return)
                with suppress(StorageProblem):  # the next cluster then waits a little longer
                    await self._folder.sign(replace(mark, backup=newest.name if newest else ""))
            if written is not None:
                await self._prune(written)
        if not is_saved:
            _log.error(
                "%s: the final backup failed, so the latest writes may be only on the members' disks: %s",
                replica.roster.namespace,
                problem,
            )
        return "" if is_saved else problem

    async def watch_while_removed(self) -> None:
        """Set ``cluster_ended`` if the folder falls silent while this member is removed, and so does not sign itself."""
        replica, silence = self._replica, Silence()
        while not silence.is_long_enough:
            await trio.sleep(POLL_S)
            if replica.raft.leader is None and replica.roster.is_removed:
                with suppress(StorageProblem):
                    await self._list()
                    if self._folder.view.current == self._cluster_id:  # a foreign cluster is silent while it runs
                        silence.note(self._folder.view)
                        continue
            silence = Silence()
        self.cluster_ended.set()

    # Signs of life.

    async def keep_signing(self, *, is_recovering: bool = False) -> None:
        """Write signs of life until cancelled. This also works after the replica has stopped, during a recovery.

        A member that ``is_recovering`` is about to run a cluster, so it writes them even over the mark of a stop.
        """
        replica = self._replica
        while True:
            if replica.raft.leader is not None:
                self._led_at_s = trio.current_time()
            if not self._has_rival:
                self._resolve("rival")
            must_claim = self._folder.may_succeed(self._own_sign())  # the leader's disk may lack the proof
            if (
                is_recovering
                or must_claim
                or replica.roster.is_leader
                or (replica.raft.leader is None and not replica.roster.is_removed)
            ):
                has_succeeded = await self._try_to_sign(is_recovering=is_recovering)
                # A superseded cluster has no backups of its writes, so it must notice a heal soon.
                pause_s = LOOK_AGAIN_S if self._standing is Standing.SUPERSEDED else SIGN_EVERY_S
                await trio.sleep(pause_s if has_succeeded else QUICK_RETRY_S)
            else:
                self._report.problems.pop("sign", None)
                with trio.move_on_after(LOOK_AGAIN_S):
                    await replica.roster.leader_known.wait()

    async def _try_to_sign(self, *, is_recovering: bool) -> bool:
        folder = self._folder
        try:
            await self._list()
            found, standing = folder.view.sign, self._standing
            if self._has_signed and found.cluster_id not in ("", self._cluster_id):
                self._rival_until_s = trio.current_time() + RIVAL_S
                self._warn(
                    "rival",
                    f"another cluster, {found.cluster_id}, also writes to {self._storage.url}, and a restore would "
                    "bring back only one of the two; stop one cluster, or give each its own backup_url",
                )
            if standing is Standing.CURRENT or (standing is Standing.STOPPED and is_recovering):
                if folder.view.current in ("", self._cluster_id):
                    is_leaderless = self._replica.raft.leader is None and not is_recovering
                    await folder.sign(replace(self._own_sign(), is_leaderless=is_leaderless))
                if not folder.view.names(self._cluster_id):
                    await folder.enter(self._own_sign())
                await folder.tidy()
        except StorageProblem as problem:
            self._fail(
                "sign",
                f"the backup storage does not show that this cluster runs, so new nodes that cannot find the cluster "
                f"may restore a second one: {problem}",
            )
            return False
        self._has_signed = True
        self._resolve("sign")
        return True

    def _own_sign(self) -> Sign:
        replica, machine = self._replica, self._replica.machine
        host = replica.roster.whereabouts.host
        return Sign(
            self._cluster_id,
            host,
            machine.state.revision,
            peer_id=replica.roster.peer_id,
            has_data=machine.state.has_data,
            term=replica.raft.log.last_term,
            index=replica.raft.last_index,
        )

    @property
    def _standing(self) -> Standing:
        """What the last read of the folder means for this member. A cluster that has a leader has not stopped."""
        standing = standing_in(self._folder, self._own_sign(), suspects_copy=self._suspects_copy)
        return Standing.CURRENT if standing is Standing.STOPPED and self._replica.raft.leader is not None else standing

    @property
    def _suspects_copy(self) -> bool:
        """Whether this member's cluster serves while the folder's cluster is silent."""
        view = self._folder.view
        is_led = self._replica.raft.leader is not None or trio.current_time() - self._led_at_s < SILENCE_S
        is_silent = view.activity == self._first_activity or view.sign.cluster_id == self._cluster_id
        return is_led and is_silent

    @property
    def _has_rival(self) -> bool:
        return trio.current_time() < self._rival_until_s

    # Backups.

    async def _keep_backing_up(self) -> None:
        """Check the storage at each interval. A follower does so too, to report the age and to notice bad credentials."""
        replica = self._replica
        while True:
            if not self._is_current:
                with trio.move_on_after(RETRY_S):
                    await confirm_read(replica.intake)
            pause_s, was_leader, leader_known = self._interval_s, replica.roster.is_leader, replica.roster.leader_known
            self._folder_regained = trio.Event()
            try:
                listing = await self._list()
                await self._check_for_gap(self._newest_own(listing))
                # A full disk ends a leadership, and there may be no other member to take over.
                has_duty = was_leader or (replica.availability.is_disk_full and replica.raft.leader is None)
                if has_duty and self._is_state_sound and self._is_due(listing):
                    await self._prune(await self._back_up(is_final=False))
                elif (
                    was_leader
                    and replica.machine.state.has_data
                    and self._needs_renewal(listing, replica.clock.wall_ns())
                ):
                    pause_s = min(pause_s, RETRY_S)
                    with suppress(TauraftError):  # a backup has the date of its last entry
                        replica.intake.propose_system(Tick())
                self._check_leader()
                self._resolve("backup")
            except _FAILURES as error:
                pause_s = min(pause_s, RETRY_S)
                self._fail("backup", f"automatic backups are failing: {error}")
            with trio.move_on_after(pause_s):
                # A new leader checks at once. Otherwise frequent elections could postpone the backup forever.
                await (self._folder_regained if was_leader else leader_known).wait()

    async def _check_for_gap(self, newest: StoredBackup | None) -> None:
        """Report missing writes. Only a read that begins after the listing tells a gap from a member that lags."""
        replica, gaps, has_caught_up = self._replica, self._folder.gaps, False
        if newest is not None and is_ahead(newest, replica.machine):
            with trio.move_on_after(RETRY_S):
                await confirm_read(replica.intake)
                has_caught_up = self._is_state_sound
        gaps.compare(newest, replica.machine, trio.current_time(), has_caught_up=has_caught_up)
        if warning := gaps.warning(replica.machine, trio.current_time()):
            self._warn("gap", warning)
        else:
            self._resolve("gap")

    @property
    def _is_state_sound(self) -> bool:
        return self._replica.availability.condition.may_back_up

    def _is_due(self, listing: Listing) -> bool:
        """Return whether this member has a change that the storage lacks, or its backup is so old that it may expire."""
        machine, newest = self._replica.machine, self._newest_own(listing)
        if self._standing in (Standing.SUPERSEDED, *_READ_ONLY):
            return False
        if self._standing is Standing.FOREIGN and self._replica.roster.is_removed:
            return False  # it may have outlived its cluster, whose folder has been emptied for another one
        if not machine.state.has_data:
            # After a crash in the first interval, this backup makes the next cluster raise its tokens and hold off.
            view = self._folder.view
            backups = view.backups_to_restore if view.current == self._cluster_id else view.backups
            return self._is_current and not any(one.is_complete(listing) for one in backups)
        if newest is None:
            return True
        is_outdated = (
            self._needs_renewal(listing, machine.state.wall_ns) or catalog.fingerprint_of(machine) != newest.fingerprint
        )
        return (machine.state.revision, machine.applied_index) > (newest.revision, newest.index) and is_outdated

    def _needs_renewal(self, listing: Listing, now_ns: int) -> bool:
        newest = self._newest_own(listing)
        return newest is not None and now_ns / SECOND_NS - newest.taken_at.timestamp() >= RENEW_AFTER_S

    def _newest_own(self, listing: Listing) -> StoredBackup | None:
        return next((one for one in catalog.complete_backups(listing) if one.cluster_id == self._cluster_id), None)

    async def _list(self) -> Listing:
        """Read the folder, and update the report and ``cluster_ended``."""
        view = await self._folder.read()
        self._first_activity = self._first_activity or view.activity
        self._has_seen_other_sign |= view.sign.cluster_id not in ("", self._cluster_id)
        if late := self._late_uploads(view):
            await self._folder.write_cutoffs([view.cutoff_for(one.cluster_id) for one in late])
            view = await self._folder.read()
        listing, own, standing = view.listing, self._newest_own(view.listing), self._standing
        self._report.newest_at_s = None if own is None else own.taken_at.timestamp()
        if self._lacks_folder and standing is Standing.CURRENT:
            self._folder_regained.set()
        self._lacks_folder = standing is not Standing.CURRENT
        if standing.ends_cluster(view):
            self.cluster_ended.set()
        if standing is Standing.SUPERSEDED or ((standing in _UNNAMED or view.rival) and self._is_current):
            self._warn("outranked", self._folder.why_not_restored(self._cluster_id))
        else:
            self._resolve("outranked")
        return listing

    def _late_uploads(self, view: FolderView) -> list[StoredBackup]:
        """Return the backups that this process's claim has overtaken. Their writers may have died without noticing that.

        Files that an operator copies into a drill's folder are later than the claim, or come with their cluster's sign.
        """
        if self._has_seen_other_sign or not self._folder.claimed_for == view.current == self._cluster_id:
            return []
        return [one for one in view.unseen_backups if one.taken_at.timestamp() <= self._began_wall_s]

    @property
    def _is_current(self) -> bool:
        """Whether this member has applied an entry of the current term, and so everything from earlier terms."""
        replica = self._replica
        return replica.raft.leader is not None and replica.machine.applied_term == replica.raft.term

    def _check_leader(self) -> None:
        """On a follower, warn if the leader writes nothing. A leader without ``backup_url`` cannot know that it should."""
        replica, now_s = self._replica, trio.current_time()
        is_following = self._is_current and not replica.roster.is_leader
        sign = self._folder.view.encoded_sign
        if not is_following or self._leaders_sign is None or sign != self._leaders_sign[0]:
            self._leaders_sign = (sign, now_s) if is_following else None
            self._resolve("leader")
        elif now_s - self._leaders_sign[1] >= SILENCE_S:
            self._warn(
                "leader",
                f"the leader does not write to {self._storage.url}, so there are no new backups; give every member "
                "the same backup_url, and see the leader's log",
            )

    async def _back_up(self, *, is_final: bool) -> StoredBackup:
        """Upload the current state, and return the backup once the listing shows it as complete."""
        # The snapshot may include later changes. They then cause one more backup, whereas a fingerprint that was taken
        # after the snapshot could hide them.
        fingerprint = catalog.fingerprint_of(self._replica.machine)
        reader = await self._snapshot(is_final=is_final)
        # The nonce gives each upload its own checksum, and so its own name.
        with closing(self._backups.source(reader, upload=self._random.randbytes(8).hex())) as source:
            header, checksum = read_header(reader.manifest.extra), await self._checksum(source)
            taken_at = datetime.fromtimestamp(header.wall_ns // SECOND_NS, UTC)
            backup = StoredBackup(
                header.revision, reader.meta.index, taken_at, self._cluster_id, fingerprint, source.size_bytes, checksum
            )
            self._folder.upload = backup
            try:
                await self._storage.write(backup.name, _pieces(source))
            except StorageProblem:
                await self._discard_if_incomplete(backup)
                await self._prune_surplus()
                raise
        if not backup.is_complete(await self._list()):
            raise StorageProblem(f"{self._storage.url} accepted {backup.name}, but does not list it at its full size")
        _log.info("%s: wrote the backup %s/%s", self._replica.roster.namespace, self._storage.url, backup.name)
        return backup

    async def _snapshot(self, *, is_final: bool) -> SnapshotReader | MemorySnapshot:
        replica = self._replica
        try:
            # A snapshot on disk would keep the next start from recording the history that could not be written.
            if is_final and replica.recorder.needs_replay:
                return await replica.compaction.take_in_memory()
            if is_final:  # the replica's tasks have ended
                return replica.snapshots.open(await replica.snapshots.take(replica.machine, lambda: True))
            return await replica.compaction.snapshot_from(await replica.compaction.take(), ASK_AGAIN_S)
        except StorageFull:
            return await replica.compaction.take_in_memory()

    async def _checksum(self, source: BackupSource) -> str:
        digest = blake2b(digest_size=catalog.DIGEST_BYTES)

        def add(offset: int) -> None:
            digest.update(source.read(offset, BACKUP_PIECE_BYTES))

        for offset in range(0, source.size_bytes, BACKUP_PIECE_BYTES):
            await self._replica.snapshots.run_in_worker(partial(add, offset))
        return digest.hexdigest()

    async def _discard_if_incomplete(self, backup: StoredBackup) -> None:
        """Free the space of a failed upload. If it arrived after all, it stays, because another member may rely on it."""
        with suppress(StorageProblem):
            listing = await self._storage.list()
            if backup.name in listing and not backup.is_complete(listing):
                await self._storage.delete(backup.name)

    async def _prune_surplus(self) -> None:
        """Make room on a storage that may be full, by deleting the backups beyond ``keep``."""
        with suppress(StorageProblem):
            if (newest := self._newest_own(await self._list())) and self._standing is not Standing.SUPERSEDED:
                await self._prune(newest)

    async def _prune(self, written: StoredBackup) -> None:
        # Only a cluster that continues another one has an id floor. Any other cluster lacks the data of foreign backups.
        view = self._folder.view
        only_own = self._has_rival or view.current != self._cluster_id or not self._replica.machine.system.id_floor
        predecessors = [] if only_own else view.lineage
        if not only_own:
            with suppress(StorageProblem):  # an unreadable backup must not keep the others from being deleted
                await self._folder.release_inherited_backup()
        try:
            listing = FolderView(view.encoded_sign, await self._storage.list()).prunable
            for backup in catalog.obsolete_backups(listing, written, self._keep, predecessors=predecessors):
                await self._storage.delete(backup.name)
        except StorageProblem as problem:
            self._fail("prune", f"old backups are not being deleted: {problem}")
        else:
            self._resolve("prune")

    # Reporting.

    def _fail(self, subject: str, text: str) -> None:
        self._report.failures += 1
        self._warn(subject, text)

    def _warn(self, subject: str, text: str) -> None:
        now_s, (logged, logged_at_s) = trio.current_time(), self._logged.get(subject, ("", -math.inf))
        if subject not in self._report.problems or (text != logged and now_s - logged_at_s >= LOG_AGAIN_S):
            self._logged[subject] = text, now_s
            _log.warning("%s: %s", self._replica.roster.namespace, text)
        self._report.problems[subject] = text

    def _resolve(self, subject: str) -> None:
        if (text := self._report.problems.pop(subject, None)) is not None:
            _log.info("%s: this problem has ended: %s", self._replica.roster.namespace, text)


def _pieces(source: BackupSource) -> Iterator[bytes]:
    for offset in range(0, source.size_bytes, BACKUP_PIECE_BYTES):
        yield source.read(offset, BACKUP_PIECE_BYTES)
