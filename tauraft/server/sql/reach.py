"""Describes which changes a member has, and computes the cluster's horizon from such reports (SAFETY 131)."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple


class Reach(NamedTuple):
    """What one member has of the history. Members send it to each other as a list."""

    # The member has every change after the first revision of a pair, up to the second. The newest pair comes first.
    ranges: Sequence[Sequence[int]]
    budget_bytes: int = 0
    size_bytes: int = 0
    dropped: int = 0  # retention has dropped the changes up to this revision
    horizon: int = 0  # the latest horizon that the member knows to have been computed from all reports
    has_files: bool = False
    has_failed: bool = False  # its files cannot be written, and ``ranges`` leaves them out
    is_leaving: bool = False

    @property
    def start(self) -> int:
        """The member has every change after this revision."""
        return self.ranges[0][0]

    @property
    def end(self) -> int:
        return self.ranges[0][1]

    @property
    def capacity(self) -> tuple[bool, int]:
        """Orders members by how much they can keep. Memory holds less than files of the same size, which are compressed."""
        return self.has_files, self.budget_bytes

    @property
    def can_copy(self) -> bool:
        return self.has_files and not self.has_failed

    @property
    def has_gap(self) -> bool:
        """Whether the member lacks changes that it would store."""
        return self.can_copy and self.start > max(self.dropped, self.horizon)

    @property
    def certain_horizon(self) -> int | None:
        """The cluster's horizon, if no other member can have moved it. Then nobody needs to be asked."""
        is_complete = self.start <= self.horizon and not self.dropped
        return self.horizon if is_complete and self.size_bytes < self.budget_bytes // 2 else None

    def has(self, revision: int) -> bool:
        return any(start < revision <= end for start, end in self.ranges)


def joint_start(reaches: Sequence[Reach], revision: int) -> int:
    """Return the revision after which these members together have every change up to ``revision``."""
    for start, end in sorted((pair for one in reaches for pair in one.ranges), key=lambda pair: -pair[1]):
        if end >= revision:
            revision = min(revision, start)
    return revision


def horizon_of(
    own: Reach, others: Sequence[Reach], *, are_all: bool, earlier: Sequence[Reach] = ()
) -> tuple[int, bool]:
    """Return the cluster's horizon, and whether it may be stored.

    ``are_all`` says that no member was silent. Otherwise ``earlier`` has the last reports of the silent ones.
    """
    reaches = [own, *others]
    _, dropped = max((one.capacity, one.dropped) for one in (*reaches, *earlier))
    stored, missing = max(one.horizon for one in reaches), joint_start(reaches, own.end)
    if are_all and all(one.end >= missing and not one.has_failed for one in reaches):
        return max(dropped, stored, missing), True
    return max(dropped, stored), stored >= dropped


def holds_alone(own: Reach, others: Sequence[Reach], horizon: int) -> bool:
    """Return whether the members that stay would have a shorter history without the one that has ``own``."""
    staying = [one for one in others if not one.is_leaving]
    end = max((one.end for one in staying), default=0) or own.end  # the log brings them the latest changes
    return bool(staying) and joint_start(staying, end) > max(joint_start([own, *staying], end), horizon)


def awaited_copiers(own: Reach, others: Sequence[Reach], horizon: int) -> list[Reach]:
    """Return the members that are copying changes which only ``own`` has, or will be once they have caught up."""
    if not holds_alone(own, others, horizon):
        return []
    staying = [one for one in others if not one.is_leaving]
    missing = max(1, joint_start(staying, max(one.end for one in staying)))
    return [one for one in staying if one.has_gap or (one.can_copy and one.end < missing)]
