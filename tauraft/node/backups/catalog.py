"""Describes the files in a namespace's backup folder, and decides which backup is the newest and which may be deleted.

These are pure functions of a listing. Files with other names are ignored, and never deleted.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Mapping
from datetime import UTC, datetime
from hashlib import blake2b
from typing import Final, TypeAlias

from tauraft.records import dataclass
from tauraft.server.state_machine import BLIND_STEP, Machine
from tauraft.util.names import SYSTEM

SIGN_FILE: Final = "alive.json"
PROBE_FILE: Final = "probe"
MOVE_MARK_PREFIX: Final = "moving-from-"
UNKNOWN_PLACE: Final = "unknown"
DIGEST_BYTES: Final = 8
_TIME: Final = "%Y%m%dT%H%M%SZ"
_NAME: Final = re.compile(
    r"(\d{20})-(\d{12,20})-(\d{8}T\d{6}Z)-([0-9a-f]{32})-([0-9a-f]{16})-(\d{1,20})-([0-9a-f]{16})\.tar"
)

Listing: TypeAlias = Mapping[str, int]  # the size of each file, by name


@dataclass(frozen=True, slots=True, order=True)
class StoredBackup:
    """What the name of a backup says. A newer backup compares as greater (SAFETY 56)."""

    revision: int
    index: int
    taken_at: datetime
    cluster_id: str
    fingerprint: str
    size_bytes: int
    checksum: str

    @property
    def name(self) -> str:
        return (
            f"{self.revision:020}-{self.index:012}-{self.taken_at:{_TIME}}-{self.cluster_id}-{self.fingerprint}-"
            f"{self.size_bytes}-{self.checksum}.tar"
        )

    def is_complete(self, listing: Listing) -> bool:
        return listing.get(self.name) == self.size_bytes


@dataclass(frozen=True, slots=True)
class Sign:
    """A cluster's sign of life. ``nonce`` makes each one differ from all earlier ones.

    A sign that tauraft 0.5.0 wrote lacks the fields after ``nonce``.
    """

    cluster_id: str = ""
    host: str = "an unknown host"
    revision: int = 0
    is_stopped: bool = False
    nonce: str = ""
    peer_id: str = ""
    generation: int = 0  # 0 until the folder names the cluster
    has_data: bool = False  # whether any cluster in this folder has had data
    key_names: tuple[str, ...] = ()
    term: int = 0  # of the last entry in the member's log
    index: int = 0  # of that entry
    may_return: bool = False  # whether the voter that has stopped has a lasting disk
    backup: str = ""  # the name of the backup that has all writes of the stopped cluster; not written up to 0.6.0
    place: str = ""  # the ``place_of`` the folder in which the cluster has signed; not written up to 0.6.0
    is_leaderless: bool = False  # whether the author knows no leader; not written up to 0.11.0

    def encode(self) -> bytes:
        return json.dumps({name: getattr(self, name) for name in _SIGN_FIELDS}).encode() + b"\n"

    @classmethod
    def decode(cls, data: bytes | None) -> Sign:
        """Decode a sign of life. One that is missing, damaged or half written belongs to an unknown cluster."""
        try:
            found = json.loads(data or b"")
            if "previous" in found:  # up to 0.11.0, a node wraps the sign in its own before it claims the folder
                found = found["previous"]
            revision = found["revision"]
            defaults = {"peer_id": "", "generation": generation_at(revision), "has_data": revision > 0, "key_names": []}
            defaults |= {"term": 0, "index": 0, "may_return": False, "backup": "", "place": "", "is_leaderless": False}
            values = {name: (defaults | found)[name] for name in _SIGN_FIELDS}
        except ValueError, TypeError, KeyError, RecursionError:
            return cls()
        if {name: type(value) for name, value in values.items()} != _SIGN_FIELDS:
            return cls()
        values["key_names"] = tuple(map(str, values["key_names"]))
        return cls(**values)


_SIGN_FIELDS: Final = {
    "cluster_id": str, "host": str, "revision": int, "is_stopped": bool, "nonce": str,
    "peer_id": str, "generation": int, "has_data": bool, "key_names": list, "term": int, "index": int,
    "may_return": bool, "backup": str, "place": str, "is_leaderless": bool,
}  # fmt: skip


def place_of(location: str) -> str:
    """Return a digest of a folder's location that fits into a file name."""
    return blake2b(ascii(location).encode(), digest_size=DIGEST_BYTES).hexdigest() if location else UNKNOWN_PLACE


def generation_at(revision: int) -> int:
    """Return the generation that fits a revision. Only a restore, a recovery or a healing leads to such high ones."""
    return revision if revision >= BLIND_STEP else 0


def all_backups(listing: Listing) -> list[StoredBackup]:
    """Return the backups in ``listing``, including incomplete ones, with the newest first."""
    found = []
    for match in filter(None, map(_NAME.fullmatch, listing)):
        revision, index, at, cluster_id, fingerprint, size, checksum = match.groups()
        try:
            taken_at = datetime.fromisoformat(at).astimezone(UTC)
        except ValueError:
            continue
        found.append(StoredBackup(int(revision), int(index), taken_at, cluster_id, fingerprint, int(size), checksum))
    return sorted(found, reverse=True)


def complete_backups(listing: Listing) -> list[StoredBackup]:
    """Return the backups whose upload has finished, with the newest first."""
    return [backup for backup in all_backups(listing) if backup.is_complete(listing)]


def obsolete_backups(
    listing: Listing, written: StoredBackup, keep: int, *, predecessors: Collection[str]
) -> list[StoredBackup]:
    """Return the backups that may be deleted now that ``written`` is complete.

    These are all older backups, except the complete ones that are needed to have ``keep`` in all. The backups of
    other clusters neither count nor are deleted, except those of ``predecessors``. A renewed backup replaces its own
    earlier copy, and not the oldest state.
    """
    older = [
        backup
        for backup in all_backups(listing)
        if backup < written and (backup.cluster_id in predecessors or backup.cluster_id == written.cluster_id)
    ]
    different = [one for one in older if (one.cluster_id, one.fingerprint) != (written.cluster_id, written.fingerprint)]
    kept = [backup for backup in different if backup.is_complete(listing)][: keep - 1]
    return [backup for backup in older if backup not in kept]


def fingerprint_of(machine: Machine) -> str:
    """Return a digest that changes with everything that is worth a backup, but not with sessions, members or time."""
    system = machine.system
    rows = sorted((name, digest) for name, digest in machine.row_digests().items() if name != SYSTEM)
    settings = [table.digest for table in (system.manifest, system.retired, system.tokens)]
    # A heal raises the revision above the discarded cluster's backups. Without one, the digest is that of 0.6.0.
    if system.decisions.get(0) is not None:
        settings.append(system.decisions.digest)
    quota = None if system.quota is None or system.quota.is_automatic else system.quota.size_bytes
    return blake2b(
        repr((machine.state.user_commands, rows, settings, quota)).encode(), digest_size=DIGEST_BYTES
    ).hexdigest()
