"""Decides which cluster a backup folder names as the current one, and which clusters that one has replaced (SAFETY 84).

These are pure functions of the folder's listing and its sign of life. ``folder`` reads and writes those.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Final

from tauraft.node.backups.catalog import Listing, Sign, StoredBackup, all_backups, complete_backups, generation_at
from tauraft.records import dataclass

_CLAIM: Final = re.compile(r"claim-(\d{20})-([0-9a-f]+)((?:-[0-9a-f]{8})*)((?:-after-[0-9a-f]+)*)")
_CUTOFF: Final = re.compile(r"replaced-(\d{20})-([0-9a-f]+)-(\d{1,20})(-restored)?")
_BID: Final = re.compile(r"bid-([0-9a-f]+)-[0-9a-f]{16}")


@dataclass(frozen=True, slots=True, order=True)
class Claim:
    """What the name of a claim says. No two clusters write the same name, so no claim can overwrite another."""

    generation: int
    cluster_id: str
    key_names: tuple[str, ...] = ()
    predecessors: tuple[str, ...] = ()  # the ids of the clusters that this one replaces

    @property
    def name(self) -> str:
        name = "-".join(("claim", f"{self.generation:020}", self.cluster_id, *self.key_names))
        return "-after-".join((name, *self.predecessors))

    @property
    def choice_name(self) -> str:
        """The name of the file which says that an operator wants this cluster's data in place of the predecessors'."""
        return f"chosen-{self.generation:020}-{self.cluster_id}"


@dataclass(frozen=True, slots=True)
class Cutoff:
    """Records how far a predecessor had come in the folder, once the claim of ``generation`` was visible there."""

    generation: int
    predecessor: str
    revision: int
    is_restored: bool = False  # whether the successor has all writes of the backup with this revision

    @property
    def name(self) -> str:
        return f"replaced-{self.generation:020}-{self.predecessor}-{self.revision}{'-restored' * self.is_restored}"


class FolderView:
    """The result of reading the sign of life and then listing the folder."""

    def __init__(self, encoded_sign: bytes | None, listing: Listing) -> None:
        self.encoded_sign, self.sign, self.listing = encoded_sign, Sign.decode(encoded_sign), listing
        self.backups = all_backups(listing)
        matches = filter(None, map(_CLAIM.fullmatch, listing))
        self.claims = sorted(
            Claim(int(one[1]), one[2], tuple(one[3].split("-")[1:]), tuple(one[4].split("-after-")[1:]))
            for one in matches
        )
        matches = filter(None, map(_CUTOFF.fullmatch, listing))
        self.cutoffs = [Cutoff(int(one[1]), one[2], int(one[3]), bool(one[4])) for one in matches]
        complete = complete_backups(listing)
        self._newest = next(iter(complete), None)
        self._newest_by_cluster = {backup.cluster_id: backup for backup in reversed(complete)}
        shown = [(claim.generation, True, claim.cluster_id) for claim in self.claims]
        # tauraft 0.5.0 writes no claim, and a lifecycle rule may delete one. The other files then name the current
        # cluster, but prove no succession.
        shown.append((0, True, self._newest.cluster_id if self._newest else ""))
        if any(backup.cluster_id == self.sign.cluster_id for backup in self.backups):
            shown.append((self.sign.generation, False, self.sign.cluster_id))
        self.generation, _, self.current = max(shown)
        self.lineage = [self.current] if self.current else []  # with all of its proven predecessors, the nearest first
        for cluster_id in self.lineage:
            self.lineage += [one for one in self._predecessors_of(cluster_id) if one not in self.lineage]

    @property
    def is_unused(self) -> bool:
        return self.encoded_sign is None and not self.backups and not self.claims

    @property
    def has_had_no_data(self) -> bool:
        """Whether the current cluster began empty, and was still empty when it last signed."""
        return self.sign.cluster_id == self.current and not self.sign.has_data and not generation_at(self.generation)

    @property
    def backups_to_restore(self) -> list[StoredBackup]:
        """The backups in the order in which to try them: along the lineage, and otherwise the newest first."""
        ranks = {} if self.has_had_no_data else {cluster_id: rank for rank, cluster_id in enumerate(self.lineage)}
        sources = self._sources
        wanted = [one for one in self.backups if one.cluster_id in sources or sources == self.lineage]
        return sorted(wanted, key=lambda backup: ranks.get(backup.cluster_id, len(ranks)))

    @property
    def _sources(self) -> list[str]:
        """The lineage up to the clusters that an operator has displaced. Beyond those, no backup is wanted (SAFETY 86)."""
        sources = self.lineage[:1]
        for cluster_id in sources:
            further = [one for one in self._predecessors_of(cluster_id) if one not in sources]
            sources += [one for one in further if self._successor_of(one).choice_name not in self.listing]
        return sources

    @property
    def rival(self) -> str:
        """A cluster whose backups an operator may want in place of the current cluster's, or an empty string."""
        if self._newest and self._newest.cluster_id not in self.lineage:
            return self._newest.cluster_id
        return next(iter(self._continued), "")

    @property
    def unseen_backups(self) -> list[StoredBackup]:
        """The newest backup of each predecessor, if its successor has not seen it."""
        return [one for one in self._last_of_predecessors if self.is_unseen(one.cluster_id, one.revision)]

    @property
    def _continued(self) -> list[str]:
        """The predecessors that seem to have continued in another folder."""
        return [one.cluster_id for one in self.unseen_backups]

    @property
    def _last_of_predecessors(self) -> list[StoredBackup]:
        return list(filter(None, map(self.newest_of, self.lineage[1:])))

    @property
    def prunable(self) -> Listing:
        """The listing without each predecessor's newest backup, unless a backup of its successor has all of its writes."""

        def is_inherited(backup: StoredBackup) -> bool:
            cutoffs, heir = self._cutoffs_for(backup.cluster_id), self._successor_of(backup.cluster_id).cluster_id
            is_restored = any(one.is_restored and one.revision >= backup.revision for one in cutoffs)
            return bool(is_restored and self.newest_of(heir))

        kept = {backup.name for backup in self._last_of_predecessors if not is_inherited(backup)}
        return {name: size for name, size in self.listing.items() if name not in kept}

    @property
    def is_stopped(self) -> bool:
        """Whether the current cluster is marked as stopped. The mark of any other cluster says nothing about it."""
        return self.sign.is_stopped and self.current in ("", self.sign.cluster_id) and not self.rival

    @property
    def activity(self) -> object:
        """A value that changes whenever a cluster signs or claims."""
        return self.encoded_sign, self.current

    def _predecessors_of(self, cluster_id: str) -> list[str]:
        return [one for claim in self.claims if claim.cluster_id == cluster_id for one in claim.predecessors]

    def _successor_of(self, predecessor: str) -> Claim:
        return max(claim for claim in self.claims if predecessor in claim.predecessors)

    def _cutoffs_for(self, predecessor: str) -> list[Cutoff]:
        generation = self._successor_of(predecessor).generation
        return [one for one in self.cutoffs if (one.generation, one.predecessor) == (generation, predecessor)]

    def newest_of(self, cluster_id: str) -> StoredBackup | None:
        return self._newest_by_cluster.get(cluster_id)

    def is_unseen(self, predecessor: str, revision: int) -> bool:
        """Return whether a cutoff proves that ``predecessor`` had not reached ``revision`` where it was replaced."""
        return revision > max((one.revision for one in self._cutoffs_for(predecessor)), default=revision)

    def cutoff_for(self, predecessor: str, revision: int = 0) -> Cutoff:
        """Return a cutoff that covers ``revision``, and all that this view shows of ``predecessor``."""
        shown = [one.revision for one in self.backups if one.cluster_id == predecessor]
        shown += [one.revision for one in self.cutoffs if one.predecessor == predecessor]
        return Cutoff(self._successor_of(predecessor).generation, predecessor, max([revision, *shown]))

    def cutoff_inheriting(self, backup: StoredBackup) -> Cutoff:
        """Return the cutoff which says that the successor of this backup's cluster has all of the backup's writes."""
        return Cutoff(self._successor_of(backup.cluster_id).generation, backup.cluster_id, backup.revision, True)

    def displaced_by(self, cluster_id: str) -> tuple[str, ...]:
        """Return the clusters that a claim must replace so that new nodes restore ``cluster_id``."""
        unnamed = [one for one in self._newest_by_cluster if one not in self.lineage]
        return tuple(one for one in (*self.lineage[:1], *self._continued, *unnamed) if one != cluster_id)

    def excludes(self, own: Sign) -> bool:
        """Return whether the folder belongs to another cluster, with none of the keys of ``own``."""
        if own.cluster_id == (self.current or self.sign.cluster_id):
            return False
        is_half_written = self.encoded_sign is not None and not self.sign.cluster_id
        theirs = self.claims[-1].key_names if is_half_written and self.claims else self.sign.key_names
        return bool(theirs) and set(theirs).isdisjoint(own.key_names)

    def needs_other_key(self, key_names: Collection[str]) -> bool:
        return bool(self.sign.key_names) and set(self.sign.key_names).isdisjoint(key_names)

    def has_superseded(self, cluster_id: str, key_names: Collection[str]) -> bool:
        """Return whether the current cluster descends from ``cluster_id``.

        A descendant that had none of ``key_names`` when it began, and has none now, is a copy in another deployment.
        """
        theirs = {name for claim in self.claims if cluster_id in claim.predecessors for name in claim.key_names}
        if self.sign.cluster_id != cluster_id:
            theirs.update(self.sign.key_names)
        has_our_key = not theirs or not theirs.isdisjoint(key_names)
        return cluster_id in self.lineage[1:] and has_our_key

    def may_succeed(self, own: Sign, predecessors: Collection[str]) -> bool:
        """Return whether a cluster that was made from ``predecessors`` may replace the current one.

        An operator may go back to any cluster of the lineage, but a cluster that was made before the current one would
        lower the fencing tokens. A superseded cluster returns only if the current one has been dissolved into it. Each
        predecessor is replaced only once.
        """
        if own.cluster_id == self.current or self.excludes(own):
            return False
        unclaimed = set(predecessors).difference(self._predecessors_of(own.cluster_id))
        is_later = own.cluster_id not in self.lineage and own.revision > self.generation
        return not unclaimed.isdisjoint(self.lineage if is_later else [self.current])

    def names(self, cluster_id: str) -> bool:
        """Return whether ``cluster_id`` is the current cluster, and has the highest claim."""
        return bool(self.claims) and self.current == self.claims[-1].cluster_id == cluster_id


def bids(listing: Listing) -> dict[str, str]:
    """Return the cluster id of each bid, by the file's name. An empty file is a bid that has been withdrawn."""
    return {one[0]: one[1] for one in filter(None, map(_BID.fullmatch, listing)) if listing[one[0]]}
