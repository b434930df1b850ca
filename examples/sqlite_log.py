"""Stores the Raft log in SQLite through the hook ``tauraft_log_store``, so that other programs can read it live.

    python sqlite_log.py

Each write is one SQLite transaction, and is durable when the method returns.

``tauraft.testing.check_log_store`` checks that a log store keeps every guarantee that tauraft relies on. A test in
``tests/examples`` runs that check on this store.
"""

from __future__ import annotations

import pickle
import sqlite3
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import tauraft
from tauraft import hookimpl
from tauraft.core.messages import Entry, EntryKind, HardState, SnapshotMeta
from tauraft.hookspecs import LogStoreConfig
from tauraft.storage.log_store import (
    LogCorrupt,
    Recovered,
    StorageFailed,
    check_consecutive,
    check_range,
)

TABLES = """
    PRAGMA journal_mode = WAL;
    PRAGMA synchronous = FULL;
    CREATE TABLE IF NOT EXISTS entries (place INTEGER PRIMARY KEY, term INTEGER, kind INTEGER, data BLOB);
    CREATE TABLE IF NOT EXISTS state (one INTEGER PRIMARY KEY, content BLOB);
"""


class SQLiteLog:
    """Implements the ``LogStore`` protocol. ``tauraft.storage.log_store`` documents what each method must do."""

    def __init__(self, directory: str, must_exist: bool = False) -> None:
        self._path = Path(directory, "log.sqlite")
        self._must_exist = must_exist
        # The base is the index just before the first stored entry. The hard state is the state that Raft must keep
        # across restarts. The snapshot, if there is one, is the one after which the log begins.
        self._base, self._base_term, self._hard_state = 0, 0, HardState()
        self._snapshot: SnapshotMeta | None = None

    def open(self) -> Recovered:
        if self._must_exist and not self._path.exists():
            raise LogCorrupt(str(self._path), None, "the log that this member had is gone")
        self._db = sqlite3.connect(self._path, isolation_level=None, check_same_thread=False)
        self._db.executescript(TABLES)
        for (content,) in self._db.execute("SELECT content FROM state"):
            self._base, self._base_term, self._hard_state, self._snapshot = pickle.loads(content)
        (last,) = self._db.execute("SELECT max(place) FROM entries").fetchone()
        self._last = self._base if last is None else int(last)
        return Recovered(self.first_index, self.last_index, self._hard_state, self._snapshot, is_tail_suspect=False)

    @property
    def first_index(self) -> int:
        return self._base + 1

    @property
    def last_index(self) -> int:
        return self._last

    def append(self, entries: Sequence[Entry], hard_state: HardState | None = None) -> None:
        check_consecutive(entries, self._base, self._last)
        with self._transaction():
            if entries:
                self._db.execute("DELETE FROM entries WHERE place >= ?", (entries[0].index,))
                rows = [(entry.index, entry.term, entry.kind, entry.data) for entry in entries]
                self._db.executemany("INSERT INTO entries VALUES (?, ?, ?, ?)", rows)
            self._save(self._base, self._base_term, hard_state, self._snapshot)
        if entries:
            self._last = entries[-1].index

    def save_hard_state(self, hard_state: HardState) -> None:
        self.append((), hard_state)

    def read(self, low: int, high: int, max_bytes: int) -> list[Entry]:
        check_range(low, high, self.first_index, self._last)
        entries: list[Entry] = []
        size = 0
        rows = self._db.execute("SELECT * FROM entries WHERE place >= ? AND place < ? ORDER BY place", (low, high))
        for place, term, kind, data in rows:
            size += len(data)
            if size > max_bytes and entries:
                break
            entries.append(Entry(place, term, EntryKind(kind), data))
        return entries

    def term(self, index: int) -> int:
        if index == self._base:
            return self._base_term
        check_range(index, index + 1, self.first_index, self._last)
        (term,) = self._db.execute("SELECT term FROM entries WHERE place = ?", (index,)).fetchone()
        return int(term)

    def reset_at(self, meta: SnapshotMeta, hard_state: HardState | None = None) -> None:
        with self._transaction():
            self._db.execute("DELETE FROM entries")
            self._save(meta.index, meta.term, hard_state, meta)
        self._last = meta.index

    def compact_prefix(self, up_to: int) -> None:
        if up_to > self._base:
            term = self.term(up_to)
            with self._transaction():
                self._db.execute("DELETE FROM entries WHERE place <= ?", (up_to,))
                self._save(up_to, term, None, None)

    def prepare(self) -> None:
        """Do nothing, because this store has no work that it could do ahead of the next ``append``."""

    def confirm_tail(self) -> None:
        """Do nothing, because this store never reports a suspect tail.

        SQLite rolls back a transaction that a power failure interrupted, and such a write was never acknowledged.
        """

    def close(self) -> None:
        self._db.close()

    @contextmanager
    def _transaction(self) -> Iterator[None]:
        """Run the block in a transaction. After a failure, close the database, because its state on disk is unknown."""
        before = self._base, self._base_term, self._hard_state, self._snapshot
        try:
            self._db.execute("BEGIN")
            yield
            self._db.execute("COMMIT")
        except sqlite3.Error as error:
            self._base, self._base_term, self._hard_state, self._snapshot = before
            self._db.close()
            raise StorageFailed(f"{self._path}: {error}; look at the disk, then start this node again") from error

    def _save(self, base: int, base_term: int, hard_state: HardState | None, snapshot: SnapshotMeta | None) -> None:
        self._base, self._base_term, self._snapshot = base, base_term, snapshot
        self._hard_state = hard_state or self._hard_state
        content = pickle.dumps((base, base_term, self._hard_state, snapshot))
        self._db.execute("REPLACE INTO state VALUES (1, ?)", (content,))


@hookimpl
def tauraft_log_store(config: LogStoreConfig) -> SQLiteLog | None:
    return SQLiteLog(config.directory, config.must_exist) if config.storage == "acme.sqlite" else None


def main() -> None:
    with tempfile.TemporaryDirectory() as directory:
        options: dict[str, Any] = {
            "data_dir": f"{directory}/node",
            "storage": "acme.sqlite",
            "plugins": [sys.modules[__name__]],
        }
        with tauraft.Cluster("/raft/ledger", force_bootstrap=True, preset="local", **options) as cluster:
            cluster.kv.put("greeting", b"hello")
            (path,) = Path(directory).rglob("log.sqlite")
            with closing(sqlite3.connect(path)) as log:
                (entries, size) = log.execute("SELECT count(*), sum(length(data)) FROM entries").fetchone()
            print(f"{entries} entries of {size} bytes together")


if __name__ == "__main__":
    main()
