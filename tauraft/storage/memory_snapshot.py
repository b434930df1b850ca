"""Holds a snapshot in memory, so that a member whose disk is full can still make a backup.

Such a snapshot is not durable, so the log must never be compacted because of it.
"""

from __future__ import annotations

import hashlib

from tauraft.core import SnapshotMeta
from tauraft.storage.snapshot_store import Manifest, SnapshotFile, encode_manifest


class MemorySnapshot:
    """A snapshot with one file. Write it like a ``SnapshotWriter``, and then read it like a ``SnapshotReader``."""

    meta: SnapshotMeta  # set by ``begin``
    manifest: Manifest  # set by ``commit``

    def __init__(self) -> None:
        self._name, self._content, self._is_committed = "", bytearray(), False

    def begin(self, meta: SnapshotMeta) -> MemorySnapshot:
        self.meta = meta
        return self

    def add_file(self, name: str) -> None:
        self._name = name

    def write(self, data: bytes) -> None:
        self._content += data

    def commit(self, extra: bytes) -> Manifest:
        file = SnapshotFile(self._name, len(self._content), hashlib.sha256(self._content).digest())
        self.manifest = encode_manifest(self.meta, [file], extra)
        self.meta, self._is_committed = self.manifest.meta, True
        return self.manifest

    def cancel(self) -> None:
        if not self._is_committed:
            self.close()

    def read(self, offset: int, size: int) -> bytes:
        return bytes(self._content[offset : offset + size])

    def close(self) -> None:
        self._content = bytearray()
