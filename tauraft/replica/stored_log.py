"""The log on disk as the core reads it (``core.log.LogView``), with the newest snapshot that others can be sent."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from tauraft.core import Compacted, Entry, SnapshotMeta
from tauraft.logs import get_logger
from tauraft.storage.log_store import Compacted as StoreCompacted, LogStore, StorageFull

log = get_logger("tauraft.replica")


class StoredLog:
    def __init__(self, store: LogStore, snapshot: SnapshotMeta) -> None:
        self.store = store
        self.snapshot = snapshot
        self._is_readable = True
        # A plugin's store need not have it: the first release did not ask for it.
        self.prepare: Callable[[], None] = getattr(store, "prepare", lambda: None)

    def first_index(self) -> int:
        return self.store.first_index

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
        except StorageFull as full:  # no descriptor, or no memory: the core asks again
            if self._is_readable:
                log.warning("the log cannot be read now, and is read again soon: %s", full)
            self._is_readable = False
            return ()
        self._is_readable = True
        return entries

    def snapshot_meta(self) -> SnapshotMeta:
        return self.snapshot
