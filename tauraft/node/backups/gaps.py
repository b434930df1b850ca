"""Decides whether the backup folder proves that a cluster lacks writes, and words the warning (SAFETY 56).

A *gap* arises when a cluster is restored without its predecessor's final backup, or when its disks go back in time. This
module makes no requests. ``restorer`` and ``writer`` pass in what they have read.
"""

from __future__ import annotations

from typing import Final

from tauraft.node.backups.catalog import Sign, StoredBackup, all_backups, fingerprint_of
from tauraft.server.state_machine import Machine

LOSS_SHOWN_S: Final = 3_600.0  # a loss never ends by itself, so it is shown only long enough to raise an alert


def covers_stop(backup: StoredBackup, mark: Sign) -> bool:
    """Return whether ``backup`` has the writes of the one that the stop mark names. Up to 0.6.0, a mark names none."""
    return all(backup >= final or backup.fingerprint == final.fingerprint for final in all_backups({mark.backup: 0}))


def is_ahead(backup: StoredBackup, machine: Machine) -> bool:
    """Return whether ``backup`` cannot be a past state of ``machine``. That is normal for a member that lags."""
    return backup.revision > machine.state.revision or backup.index > machine.applied_index


class Gaps:
    """The gaps that one node has found in the folder at ``url``."""

    def __init__(self, url: str) -> None:
        self._url = url
        self._abandoned: StoredBackup | None = None
        self._had_other_data = False  # whether that backup differed from the cluster when it was found
        self._loss, self._loss_shown_until_s = "", 0.0

    def note_loss(self, name: str, cause: str, now_s: float) -> None:
        """Record that the cluster continues without the backup ``name``."""
        self._loss = (
            f"acknowledged writes are lost: this cluster lacks those of {self._url}/{name}, because {cause}. To get "
            "them back in place of all later writes, restore a copy of that backup"
        )
        self._loss_shown_until_s = now_s + LOSS_SHOWN_S

    def compare(self, newest: StoredBackup | None, machine: Machine, now_s: float, *, has_caught_up: bool) -> None:
        """Compare a member with its cluster's newest backup.

        ``has_caught_up`` says that the member has applied everything that was committed when that backup was listed.
        """
        if self._abandoned is not None and newest != self._abandoned:
            is_overtaken = (
                newest is not None and newest.cluster_id == self._abandoned.cluster_id and newest > self._abandoned
            )
            if is_overtaken and self._had_other_data:
                self.note_loss(self._abandoned.name, "its disks went back to an earlier state", now_s)
            self._abandoned = None
        if self._abandoned is None and newest is not None and has_caught_up and is_ahead(newest, machine):
            self._abandoned, self._had_other_data = newest, newest.fingerprint != fingerprint_of(machine)

    def why_unprotected(self, machine: Machine) -> str:
        """Return a warning if a restore would bring back a history that the cluster has abandoned, or else ""."""
        if self._abandoned is None or self._abandoned.fingerprint == fingerprint_of(machine):
            return ""
        return (
            f"this cluster is behind its own backup {self._url}/{self._abandoned.name}, probably because its disks went "
            "back to an earlier state. It may lack acknowledged writes, and its new writes are not being backed up. "
            "Restore that backup, or move this cluster's backups out of the folder to keep the current data"
        )

    def warning(self, machine: Machine, now_s: float) -> str:
        return self.why_unprotected(machine) or (self._loss if now_s < self._loss_shown_until_s else "")
