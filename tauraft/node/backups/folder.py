"""Reads a namespace's backup folder for one node, and writes that node's bids, claims and signs (SAFETY 84, 85).

``claims`` decides what the files mean. The async methods raise ``StorageProblem``. tests/node/backups/folder_model.py
checks the order of the requests, so change that model first.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from random import Random
from typing import Final

import trio

from tauraft.formation import Dissolved
from tauraft.node.backups.catalog import (
    MOVE_MARK_PREFIX,
    SIGN_FILE,
    UNKNOWN_PLACE,
    Listing,
    Sign,
    StoredBackup,
    generation_at,
    place_of,
)
from tauraft.node.backups.claims import Claim, Cutoff, FolderView, bids
from tauraft.node.backups.comparison import is_within
from tauraft.node.backups.gaps import Gaps
from tauraft.node.backups.ownership import Standing, standing_in
from tauraft.node.backups.storage import BackupStorage, StorageProblem, read_sign
from tauraft.node.formation_records import FolderRecord

SILENCE_S: Final = 30.0  # a cluster that writes no sign of life for this long counts as gone, and a bid as abandoned
POLL_S: Final = 1.0
SILENT_POLLS: Final = round(SILENCE_S / POLL_S)
TURN_S: Final = SILENCE_S - 5  # a node gives up its turn before others can disregard its bid
WITHDRAW_S: Final = 3.0  # how long the withdrawal of a bid may delay a stop
KEPT_CLAIMS: Final = 100
PREDECESSORS_PER_CLAIM: Final = 3  # more could make its name too long for a file system


class Outbid(StorageProblem):
    """Raised when a node of another cluster wants its turn too. Try again after a random pause."""


class Silence:
    """Counts the consecutive polls in which no cluster has signed or claimed. Begin a new count after a failed poll."""

    def __init__(self) -> None:
        self.was_broken = False
        self._activity: object = None
        self._polls = 0

    def note(self, view: FolderView) -> None:
        if view.activity == self._activity:
            self._polls += 1
        else:
            self.was_broken = self._activity is not None
            self._activity, self._polls = view.activity, 0

    @property
    def is_long_enough(self) -> bool:
        return self._polls >= SILENT_POLLS


class BackupFolder:
    def __init__(
        self, storage: BackupStorage, random: Random, key_names: Callable[[], tuple[str, ...]] = tuple
    ) -> None:
        """Set up the folder. ``key_names`` returns the names of the keys that the operator has given this node."""
        self.storage, self.key_names = storage, key_names
        self.view = FolderView(None, {})  # the result of the last read
        self.predecessors: tuple[str, ...] = ()  # of this member's cluster, as its disk records them
        self.record = FolderRecord()  # also from its disk
        self.awaits_checks = False  # whether this member was recovered, and may not replace its predecessors yet
        self.on_read: Callable[[FolderView], object] | None = None
        self.upload: StoredBackup | None = None  # the last one that this member has begun
        self.claimed_for = ""  # the last cluster for which this process has replaced another one
        self.gaps = Gaps(storage.url)
        self._random = random
        self._compared: StoredBackup | None = None  # the last backup that was found to be ahead of ``record.source``
        self._bids_seen_at_s: dict[str, float] = {}

    async def read(self) -> FolderView:
        # Read the sign first. If it says that the cluster has stopped, the listing then has the final backup.
        view = FolderView(await read_sign(self.storage), await self._list())
        await self._excuse_late_upload(view)
        self.view = view
        if self.on_read is not None:
            self.on_read(view)
        return view

    async def _excuse_late_upload(self, view: FolderView) -> None:
        """Write a cutoff for an upload that a claim has overtaken, so that new nodes do not take the folder for a copy."""
        if (late := self.upload) and standing_in(self, Sign(late.cluster_id), view) is Standing.SUPERSEDED:
            cutoff = view.cutoff_for(late.cluster_id, late.revision)
            if late.revision > self.record.saved_revision and cutoff not in view.cutoffs:
                await self.write_cutoffs([cutoff])

    def why_not_restored(self, cluster_id: str) -> str:
        """Explain why, by the last read, new nodes would not restore this cluster."""
        view, remedy = self.view, "stop this cluster, or give it another backup_url"
        if view.current == cluster_id:
            cause, remedy = f"also has later backups of the cluster {view.rival}", "stop that cluster"
        elif view.needs_other_key(self.key_names()):
            cause = "belongs to a cluster with another key, so this one writes no backups"
        else:
            cause = f"names {view.current} as the current cluster"
        return (
            f"new nodes would not restore this cluster, because {self.storage.url} {cause}; {remedy}. To give the "
            "folder to this cluster, run `tauraft claim-backups`"
        )

    def may_succeed(self, own: Sign) -> bool:
        """Return whether, by the last read, this member's disk entitles its cluster to replace the current one."""
        return self.view.may_succeed(replace(own, key_names=self.key_names()), self.predecessors)

    def is_superseded(self, cluster_id: bytes, dissolved: Sequence[Dissolved] = ()) -> bool:
        """Return whether the last read has shown a successor of this cluster, other than one of ``dissolved``."""
        if any(one.cluster_id.hex() == self.view.current for one in dissolved):
            return False
        return self.view.has_superseded(cluster_id.hex(), self.key_names())

    @property
    def move_mark(self) -> str:
        """The file which says, by the last read, that the cluster has yet to arrive here, or "" (SAFETY 86)."""
        name = self._move_mark_for(self.view.sign)
        return name if name in self.view.listing else ""

    def _move_mark_for(self, sign: Sign) -> str:
        is_elsewhere = sign.place not in ("", UNKNOWN_PLACE, place_of(self.storage.location))
        return MOVE_MARK_PREFIX + sign.place if is_elsewhere and not sign.is_stopped else ""

    async def enter(self, own: Sign) -> Standing:
        """Sign for a member that wants to serve, if its cluster is the current one or may become it."""
        await self.read()
        if (standing := standing_in(self, own)) is not Standing.CURRENT:
            return standing
        async with self.turn(own.cluster_id):
            if (standing := standing_in(self, own)) is not Standing.CURRENT:
                return standing
            replaced = (self.view.current,) if self.may_succeed(own) else ()
            cutoffs = await self.claim(own, self._next_generation(own), replaced)
        await self.write_cutoffs(cutoffs)
        return standing

    async def succeed(self, own: Sign, judged: FolderView) -> bool:
        """Replace the cluster that ``judged`` shows as ended. Return False if the folder has changed since."""
        async with self.turn(own.cluster_id):
            if (self.view.activity, self.view.backups) != (judged.activity, judged.backups):
                return False
            cutoffs = await self._displace(own, self._next_generation(own), (judged.current,))
        await self.write_cutoffs(cutoffs)
        return True

    async def give_to(self, cluster_id: str, shown: FolderView, last_url: str = "") -> bool:
        """Claim for an operator, who has seen ``shown``. Return False if that would now displace other clusters.

        ``last_url`` is where the cluster was last current, if known. It counts only if the sign is another cluster's.
        """
        async with self.turn(cluster_id):
            sign, displaced = self.view.sign, self.view.displaced_by(cluster_id)
            if set(displaced) != set(shown.displaced_by(cluster_id)):
                return False
            if sign.cluster_id == cluster_id:
                is_stopped = sign.is_stopped and not displaced  # a displaced cluster may still run
                place = sign.place if sign.place and not sign.is_stopped else UNKNOWN_PLACE
                own = replace(sign, is_stopped=is_stopped, place=place)
            else:
                own = Sign(cluster_id, has_data=bool(self.view.backups), place=place_of(last_url))
            # The generation keeps the next restore above the revision of the sign that this claim overwrites.
            cutoffs = await self._displace(own, self._next_generation(sign), displaced)
            if mark := self._move_mark_for(own):  # after the claim, because a running drill would delete it before
                await self.storage.write(mark, [b"New nodes wait for a cluster that is moving to this folder.\n"])
        await self.write_cutoffs(cutoffs)
        return True

    async def _displace(self, own: Sign, generation: int, displaced: tuple[str, ...]) -> list[Cutoff]:
        """Claim the folder, and keep new nodes from falling back to the backups of ``displaced`` (SAFETY 86)."""
        if displaced:
            name = Claim(generation, own.cluster_id).choice_name
            await self.storage.write(name, [b"An operator has chosen this cluster's data.\n"])
        return await self.claim(own, generation, displaced)

    def _next_generation(self, own: Sign) -> int:
        return max(self.view.generation + 1, generation_at(own.revision))

    @asynccontextmanager
    async def turn(self, cluster_id: str) -> AsyncIterator[None]:
        """Keep the nodes of other clusters out of their turns, and read the folder. Raises ``Outbid``.

        Each node writes its bid before it lists the others, so of two nodes at least one sees the other's bid.
        """
        url, name = self.storage.url, f"bid-{cluster_id}-{self._random.randbytes(8).hex()}"
        try:
            with trio.move_on_after(TURN_S) as limit:
                await self.storage.write(name, [b"A node is about to start a cluster.\n"])
                found = bids(await self._list())
                if name not in found:
                    raise StorageProblem(f"the listing of {url} does not show what was just written")
                if any(owner != cluster_id and not self._is_abandoned(bid) for bid, owner in found.items()):
                    raise Outbid(f"another node is starting a cluster from {url}")
                # A listing is not atomic, so the first one may have missed both a rival's bid and its claim.
                await self.read()
                yield
        finally:  # a bid that is left behind holds up the next start
            with trio.CancelScope(deadline=trio.current_time() + WITHDRAW_S, shield=True):
                await self._withdraw(name)
        if limit.cancelled_caught:
            raise StorageProblem(f"{url} did not answer a few small requests within {TURN_S:g} s")

    async def claim(
        self, own: Sign, generation: int, predecessors: tuple[str, ...], restored: StoredBackup | None = None
    ) -> list[Cutoff]:
        """Make the folder name the cluster of ``own``, sign, and read the result back. Call this during a turn.

        Return the cutoffs to write after the turn. ``restored`` is the backup from which the cluster begins.
        """
        if predecessors or not self.view.names(own.cluster_id):
            for start in range(0, len(predecessors) or 1, PREDECESSORS_PER_CLAIM):
                some = predecessors[start : start + PREDECESSORS_PER_CLAIM]
                name = Claim(generation, own.cluster_id, self.key_names(), some).name
                await self.storage.write(name, [b"The claim with the highest number names the current cluster.\n"])
        await self.sign(own)
        if not (await self.read()).names(own.cluster_id):
            raise StorageProblem(f"{self.storage.url} does not show the claim that this node has written")
        if predecessors:
            self.claimed_for = own.cluster_id
        view = self.view
        cutoffs = [view.cutoff_for(one) for one in predecessors if one in view.lineage and view.newest_of(one)]
        if restored is None or restored.cluster_id not in view.lineage[1:]:
            return cutoffs
        inherited = view.cutoff_inheriting(restored)
        implied = replace(inherited, is_restored=False)  # the same revision needs no second file
        return [one for one in cutoffs if one != implied] + [inherited]

    async def release_inherited_backup(self) -> None:
        """Let the current cluster prune its predecessor's newest backup, if it was made by hand from data that includes it."""
        view, source = self.view, self.record.source
        kept = view.newest_of(source.cluster_id) if source else None
        if source and kept and kept != self._compared and kept.name not in view.prunable:
            if await is_within(self.storage, kept, source.term, source.index):
                await self.write_cutoffs([view.cutoff_inheriting(kept)])
            else:
                self._compared = kept

    async def write_cutoffs(self, cutoffs: list[Cutoff]) -> None:
        with suppress(StorageProblem):  # a claim is valid without them, like those of tauraft 0.6.0
            for cutoff in cutoffs:
                await self.storage.write(cutoff.name, [b"A cluster was replaced when it had reached this revision.\n"])

    async def sign(self, own: Sign) -> None:
        """Write a sign of life."""
        view = self.view
        encoded = replace(
            own,
            nonce=self._random.randbytes(8).hex(),
            generation=view.generation if view.current == own.cluster_id else 0,
            has_data=own.has_data or view.sign.has_data,
            key_names=self.key_names(),
            place=own.place or place_of(self.storage.location),
        ).encode()
        await self.storage.write(SIGN_FILE, [encoded])

    async def tidy(self) -> None:
        """Delete move marks, abandoned bids, and the oldest claim if there are too many. A failure is ignored."""
        for name in self.view.listing:
            if name.startswith(MOVE_MARK_PREFIX):
                with suppress(StorageProblem):
                    await self.storage.delete(name)
        for name in list(filter(self._is_abandoned, self._bids_seen_at_s)):
            await self._withdraw(name)
        if len(self.view.claims) > KEPT_CLAIMS:
            with suppress(StorageProblem):
                oldest = self.view.claims[0]
                for cutoff in self.view.cutoffs:
                    if cutoff.generation <= oldest.generation:
                        await self.storage.delete(cutoff.name)
                if oldest.choice_name in self.view.listing:
                    await self.storage.delete(oldest.choice_name)
                await self.storage.delete(oldest.name)

    async def _list(self) -> Listing:
        listing, now_s = await self.storage.list(), trio.current_time()
        self._bids_seen_at_s = {name: self._bids_seen_at_s.get(name, now_s) for name in bids(listing)}
        return listing

    def _is_abandoned(self, bid: str) -> bool:
        return trio.current_time() - self._bids_seen_at_s[bid] >= SILENCE_S

    async def _withdraw(self, bid: str) -> None:
        try:
            await self.storage.delete(bid)
        except StorageProblem:  # the role may lack the permission to delete
            with suppress(StorageProblem):
                await self.storage.write(bid, [b""])
