"""Adapts a ``LogStore`` and the newest snapshot to the interface that the Raft core reads (``core.log.LogView``)."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Final

from tauraft.core import (
    Compacted,
    Entry,
    EntryKind,
    InvalidChange,
    Membership,
    SnapshotMeta,
    apply_change,
    decode_change,
)
from tauraft.storage.log_store import Compacted as StoreCompacted, LogStore, StorageFull
from tauraft.util.logs import get_logger

log = get_logger("tauraft.replica")
SAMPLE_BYTES: Final = 64 << 10
MAX_READ_BYTES: Final = 4 << 20  # how much of the log is read at a time


def entries_after(store: LogStore, index: int) -> Iterator[Entry]:
    """Yield all stored entries after ``index``."""
    while index < store.last_index:
        entries = store.read(index + 1, store.last_index + 1, MAX_READ_BYTES)
        yield from entries
        index += len(entries)


def has_membership_change(store: LogStore, after: int) -> bool:
    """Return whether a stored entry after that index changes the membership, in which case other voters may exist."""
    return any(entry.kind is EntryKind.CONFIG for entry in entries_after(store, after))


def last_membership(store: LogStore, snapshot: SnapshotMeta) -> Membership:
    """Return the membership at the end of the log, whether or not its changes are committed."""
    membership = snapshot.membership
    for entry in entries_after(store, snapshot.index):
        if entry.kind is EntryKind.CONFIG:
            with suppress(InvalidChange):  # the entry had no effect on any replica
                membership = apply_change(membership, decode_change(entry.data))
    return membership


class StoredLog:
    def __init__(self, store: LogStore, snapshot: SnapshotMeta) -> None:
        self.store = store
        self.snapshot = snapshot
        self.hidden_through = 0  # Raft treats the entries up to here as compacted, so it sends a snapshot instead
        self._is_readable = True
        # A plugin's store may lack this method, because the first tauraft version did not require it.
        self.prepare: Callable[[], None] = getattr(store, "prepare", lambda: None)
        self._bytes_after: Callable[[int], int] = getattr(store, "bytes_after", self._estimate_bytes_after)

    def first_index(self) -> int:
        return max(self.store.first_index, self.hidden_through + 1)

    def last_index(self) -> int:
        return self.store.last_index

    def term(self, index: int) -> int:
        try:
            return self.store.term(index)
        except StoreCompacted as gone:
            raise Compacted(index) from gone

    def entries(self, low: int, high: int, max_bytes: int) -> Sequence[Entry]:
        try:
            entries = self.store.read(low, high, max_bytes)
        except StoreCompacted as gone:
            raise Compacted(low) from gone
        except StorageFull as full:  # out of file descriptors or memory; the core will retry
            if self._is_readable:
                log.warning("the log is temporarily unreadable; retrying: %s", full)
            self._is_readable = False
            return ()
        self._is_readable = True
        return entries

    def bytes_after(self, index: int) -> int:
        """Return the approximate size of the stored entries after ``index``."""
        index = max(index, self.store.first_index - 1)
        return self._bytes_after(index) if index < self.store.last_index else 0

    def _estimate_bytes_after(self, index: int) -> int:
        """Estimate the size of the entries after ``index`` from a sample.

        This is for third-party log stores that cannot report the size.
        """
        sample = self.entries(index + 1, self.store.last_index + 1, SAMPLE_BYTES)
        return sum(len(entry.data) for entry in sample) * (self.store.last_index - index) // max(1, len(sample))

    def snapshot_meta(self) -> SnapshotMeta:
        return self.snapshot
