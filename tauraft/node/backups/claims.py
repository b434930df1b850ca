"""Decides which cluster a backup folder names as the current one, and what follows for a member (SAFETY 85).

These are pure functions of the folder's listing and its sign of life. ``folder`` reads and writes those.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from enum import Enum, auto
from typing import Final

from tauraft.node.backups.catalog import Listing, Sign, StoredBackup, all_backups, complete_backups, generation_at
from tauraft.records import dataclass

_CLAIM: Final = re.compile(r"claim-(\d{20})-([0-9a-f]+)((?:-[0-9a-f]{8})*)")
_BID: Final = re.compile(r"bid-([0-9a-f]+)-[0-9a-f]{16}")


class Standing(Enum):
    """What the folder means for a member."""

    CURRENT = auto()  # the folder names the member's cluster, or that cluster may claim it
    STOPPED = auto()  # another member was the last voter, and has saved all that this member knows
    SUPERSEDED = auto()  # the folder has named the member's cluster, and now names a successor
    FOREIGN = auto()  # the folder names another cluster, which is not known to be a successor


@dataclass(frozen=True, slots=True, order=True)
class Claim:
    """What the name of a claim says. No two clusters write the same name, so no claim can overwrite another."""

    generation: int
    cluster_id: str
    key_names: tuple[str, ...] = ()

    @property
    def name(self) -> str:
        return "-".join(("claim", f"{self.generation:020}", self.cluster_id, *self.key_names))


class FolderView:
    """The result of reading the sign of life and then listing the folder."""

    def __init__(self, encoded_sign: bytes | None, listing: Listing) -> None:
        self.encoded_sign, self.sign, self.listing = encoded_sign, Sign.decode(encoded_sign), listing
        self.backups = all_backups(listing)
        matches = filter(None, map(_CLAIM.fullmatch, listing))
        self.claims = sorted(Claim(int(one[1]), one[2], tuple(one[3].split("-")[1:])) for one in matches)
        # The other files count too, because tauraft 0.5.0 writes no claim, and a lifecycle rule may delete one.
        shown = [(claim.generation, True, claim.cluster_id) for claim in self.claims]
        shown += [(generation_at(backup.revision), True, backup.cluster_id) for backup in self.backups]
        self.generation, _, cluster_id = max([*shown, (self.sign.generation, False, self.sign.cluster_id)])
        self.current = cluster_id if self.generation else ""

    @property
    def is_unused(self) -> bool:
        return self.encoded_sign is None and not self.backups and not self.claims

    @property
    def has_had_no_data(self) -> bool:
        """Whether the current cluster began empty, and was still empty when it last signed."""
        return self.sign.cluster_id == self.current and not self.sign.has_data and not generation_at(self.generation)

    @property
    def backups_to_restore(self) -> list[StoredBackup]:
        """The backups in the order in which to try them: the current cluster's first, and otherwise the newest."""
        return sorted(self.backups, key=lambda backup: self.has_had_no_data or backup.cluster_id != self.current)

    @property
    def is_stopped(self) -> bool:
        """Whether the current cluster is marked as stopped. The mark of any other cluster says nothing about it."""
        newest = [backup.cluster_id for backup in complete_backups(self.listing)[:1]]
        return self.sign.is_stopped and {self.current, *newest} <= {"", self.sign.cluster_id}

    @property
    def activity(self) -> object:
        """A value that changes whenever a cluster signs or claims."""
        return self.encoded_sign, self.current

    def claim_of(self, cluster_id: str) -> Claim | None:
        return max((claim for claim in self.claims if claim.cluster_id == cluster_id), default=None)

    def has_superseded(self, cluster_id: str, key_names: Collection[str], *, was_named: bool) -> bool:
        """Return whether the current cluster has followed ``cluster_id``. One with other keys is another deployment."""
        claim = self.claim_of(self.current)
        has_our_key = claim is None or not key_names or any(name in key_names for name in claim.key_names)
        return self.current not in ("", cluster_id) and has_our_key and (was_named or bool(self.claim_of(cluster_id)))

    def standing(self, own: Sign, *, was_named: bool) -> Standing:
        """Judge the member that would write ``own``. ``was_named`` says that an earlier view named its cluster."""
        if self.current not in ("", own.cluster_id) and generation_at(own.revision) <= self.generation:
            if self.has_superseded(own.cluster_id, own.key_names, was_named=was_named):
                return Standing.SUPERSEDED
            # A cluster that has formed by accident must not keep the folder from the one that has the data.
            return Standing.CURRENT if own.has_data and self.has_had_no_data else Standing.FOREIGN
        mark = self.sign
        is_saved = mark.is_stopped and mark.cluster_id == own.cluster_id and mark.revision >= own.revision
        return Standing.STOPPED if is_saved and mark.peer_id not in ("", own.peer_id) else Standing.CURRENT

    def names(self, cluster_id: str) -> bool:
        """Return whether ``cluster_id`` is the current cluster, and has a claim."""
        return self.current == cluster_id and self.claim_of(cluster_id) is not None


def bids(listing: Listing) -> dict[str, str]:
    """Return the cluster id of each bid, by the file's name. An empty file is a bid that has been withdrawn."""
    return {one[0]: one[1] for one in filter(None, map(_BID.fullmatch, listing)) if listing[one[0]]}
