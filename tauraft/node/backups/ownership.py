"""Decides who owns the backup folder, and so what a member may do (SAFETY 84). ``claims`` reads the folder's files."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from enum import Enum, auto
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tauraft.node.backups.catalog import Sign
    from tauraft.node.backups.claims import FolderView
    from tauraft.node.backups.folder import BackupFolder
    from tauraft.node.formation_records import FolderRecord


class Standing(Enum):
    """What the folder means for a member."""

    CURRENT = auto()  # the folder names the member's cluster, or that cluster may claim it
    STOPPED = auto()  # another member was the last voter, and has saved all that this member knows
    SUPERSEDED = auto()  # the current cluster's claim descends from the member's cluster
    FOREIGN = auto()  # the folder names another cluster, which is not known to be a successor
    IN_DOUBT = auto()  # the folder shows a successor, but that may have been a drill in a copy of the folder
    WRONG_KEY = auto()  # the folder belongs to a cluster that has none of the member's keys
    RESTORE_PENDING = auto()  # the member was restored or recovered, and has yet to see the current cluster's end

    def ends_cluster(self, view: FolderView) -> bool:
        """Return whether a disposable member with this standing becomes a new node."""
        return self is Standing.SUPERSEDED or (self is Standing.STOPPED and not view.sign.may_return)


def decide_standing(
    view: FolderView, own: Sign, predecessors: Collection[str], record: FolderRecord, url: str, *, suspects_copy: bool
) -> Standing:
    """Judge the member that would write ``own`` to ``url``, and whose disk has ``predecessors`` and ``record``.

    ``suspects_copy`` is the caller's evidence that the cluster has continued elsewhere. A recorded URL overrides it.
    """
    names_other = view.current not in ("", own.cluster_id)
    has_successor = view.has_superseded(own.cluster_id, own.key_names)
    if names_other and record.restored_from:
        return Standing.IN_DOUBT if has_successor else Standing.RESTORE_PENDING
    is_unnamed = names_other and not view.may_succeed(own, predecessors)
    is_replaced, has_moved = is_unnamed and has_successor, record.url not in ("", url)
    if is_replaced and not view.is_unseen(own.cluster_id, record.saved_revision):
        # Another URL may lead to a complete copy or to the same folder, and only an operator can tell which.
        return Standing.IN_DOUBT if has_moved or (suspects_copy and not record.url) else Standing.SUPERSEDED
    if is_replaced and not has_moved and view.newest_of(own.cluster_id) not in view.unseen_backups:
        return Standing.IN_DOUBT  # this may be its own folder, from which an operator has removed its last backup
    if view.excludes(own):
        return Standing.IN_DOUBT if has_successor else Standing.WRONG_KEY
    if is_unnamed:
        # A cluster that has formed by accident must not keep the folder from the one that has the data.
        return Standing.CURRENT if own.has_data and view.has_had_no_data else Standing.FOREIGN
    mark = view.sign
    is_covered = mark.revision >= own.revision and (mark.term, mark.index) >= (own.term, own.index)
    is_saved = mark.is_stopped and mark.cluster_id == own.cluster_id and is_covered
    return Standing.STOPPED if is_saved and mark.peer_id not in ("", own.peer_id) else Standing.CURRENT


def standing_in(
    folder: BackupFolder, own: Sign, view: FolderView | None = None, *, suspects_copy: bool = False
) -> Standing:
    """Judge the member that uses ``folder`` by ``view``, which defaults to the last read."""
    view, own, url = view or folder.view, replace(own, key_names=folder.key_names()), folder.storage.location
    if folder.awaits_checks and view.may_succeed(own, folder.predecessors):
        return Standing.RESTORE_PENDING
    return decide_standing(view, own, folder.predecessors, folder.record, url, suspects_copy=suspects_copy)
