"""The interface of a replica's on-disk log (``LogStore``), and its errors.

One replica calls a store, **from one thread at a time**. Every method is synchronous, and its writes are *durable when
it returns*. If a method raises, the log in memory is unchanged, and the log on disk is either unchanged or as if the
call had succeeded. Both outcomes are correct, because the write was never acknowledged.

A log consists of a *base* and the consecutive entries after it. The base is the index and term of a snapshot or of the
last compacted entry, or 0 for a new log. ``tauraft.testing.check_log_store`` tests a store against this contract.

Three safety rules apply to a log store. First, Raft's hard state is written in the same sync as the entries (SAFETY
25). Second, a last record that was only half written is dropped silently, but a last record that may have been damaged
after it was written is reported as a *suspect tail* (SAFETY 23). Third, a failed sync is fatal (SAFETY 32).
"""

from __future__ import annotations

import errno
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Protocol

from tauraft.core import Entry, HardState, Index, SnapshotMeta, Term
from tauraft.errors import DataDirectoryError
from tauraft.records import dataclass
from tauraft.util.host_faults import is_transient

_NO_SPACE = "there is no space left"


class StorageError(Exception):
    """The base class of a log store's errors. Invalid arguments raise ``ValueError`` instead."""


class LogCorrupt(StorageError, DataDirectoryError):
    """The log on disk is corrupt. ``open`` and ``read`` raise this error and leave the files unchanged.

    ``offset`` is the position of the damage in the file at ``path``, or None if the problem concerns a directory.
    """

    def __init__(self, path: str, offset: int | None, what: str) -> None:
        place = "" if offset is None else f" at byte {offset}"
        super().__init__(
            f"{path}: {what}{place}. Nothing was changed. Do not delete a segment of the log: a sole member could then "
            "start without its last writes, and repeat fencing tokens. If other members of the cluster have the "
            "log, move the namespace's folder away and start again; the node rejoins as a new member. If this was the "
            "last member, run `tauraft set-aside` and restore a backup. Without a backup, keep the folder: if it has a "
            "snapshot, the data up to that point can still be read from its Parquet files."
        )
        self.path = path
        self.offset = offset
        self.what = what


class StorageFull(StorageError):
    """A storage operation had no effect because disk space, file descriptors or memory ran out.

    The log is unchanged, and the call can be retried later. This error does not mean that a command failed, because
    other members may have stored its entry.
    """

    def __init__(self, path: str, what: str = _NO_SPACE) -> None:
        super().__init__(f"{path}: {what}")
        self.path = path
        self.lacks_space = what == _NO_SPACE


class StorageFailed(StorageError):
    """A write or sync failed, so the state of the disk is unknown.

    The failure is permanent: every later call raises this error too, and the node must stop.
    """


@contextmanager
def final_failures(path: str) -> Iterator[None]:
    """Convert an ``OSError`` from a write into a storage error.

    A shortage of disk space, file descriptors or memory raises ``StorageFull``. Any other failure raises
    ``StorageFailed``.
    """
    try:
        yield
    except OSError as error:
        raise failure(path, error) from error


def failure(path: str, error: OSError) -> StorageFull | StorageFailed:
    """Return the error for a failed write: ``StorageFull`` if it can be retried, otherwise ``StorageFailed``."""
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return StorageFull(path)
    if error.errno in (errno.EMFILE, errno.ENFILE):
        return StorageFull(path, f"no file can be opened ({error.strerror}; see `ulimit -n`)")
    if is_transient(error):
        return StorageFull(path, f"the operating system is temporarily short of resources ({error.strerror})")
    return StorageFailed(failure_of(path, error))


def failure_of(path: str, error: OSError) -> str:
    """Return the message of the ``StorageFailed`` error for a failed write."""
    return (
        f"{path}: writing failed ({error}). The state of the disk is unknown, so this node must stop. Repair the disk "
        "and restart the node; it continues with the data that it can verify."
    )


class Compacted(StorageError):
    """The requested entry was removed from the log because a snapshot covers it."""

    def __init__(self, index: Index, first_index: Index) -> None:
        super().__init__(
            f"log entry {index} has been compacted into a snapshot; the log now starts at entry {first_index}"
        )
        self.index = index
        self.first_index = first_index


@dataclass(frozen=True, slots=True)
class Recovered:
    """The state of the log that ``LogStore.open`` found on disk.

    The entries are ``first_index`` to ``last_index``. In an empty log, ``first_index`` is ``last_index + 1``.

    ``snapshot`` is the snapshot that was last passed to ``reset_at``, as long as the log still starts right after it.
    Once ``compact_prefix`` has discarded further entries, ``snapshot`` is None.

    ``is_tail_suspect`` means that the log's last record was lost, and may have been acknowledged (SAFETY 23). The
    replica must not vote until a leader has sent that record again. The replica then calls ``confirm_tail`` to clear
    the flag. Until that call, the flag survives restarts.
    """

    first_index: Index
    last_index: Index
    hard_state: HardState
    snapshot: SnapshotMeta | None
    is_tail_suspect: bool


class LogStore(Protocol):
    def open(self) -> Recovered:
        """Open the log and return its state. Call this once, before any other method.

        Raise ``LogCorrupt`` if the log is damaged.
        """

    @property
    def first_index(self) -> Index: ...

    @property
    def last_index(self) -> Index: ...

    def append(self, entries: Sequence[Entry], hard_state: HardState | None = None) -> None:
        """Write consecutive ``entries`` and the hard state in one sync.

        If the entries start at or below ``last_index``, they replace all existing entries from that index on, in the
        same sync. Raise ``ValueError`` if they would leave a gap or start before ``first_index``. Raise ``StorageFull``
        or ``StorageFailed`` if the write fails.
        """

    def save_hard_state(self, hard_state: HardState) -> None:
        """Durably write Raft's term, vote and commit index. This is the same as ``append`` without entries."""

    def read(self, low: Index, high: Index, max_bytes: int) -> list[Entry]:
        """Return the entries with ``low <= index < high``, limited to ``max_bytes`` of data but at least one entry.

        Recent entries come from memory. Raise ``Compacted`` if ``low`` is no longer in the log, and ``ValueError`` if
        the range extends beyond its end. Raise ``LogCorrupt`` if an entry is damaged, and ``StorageFull`` if the
        entries are temporarily unreadable.
        """

    def term(self, index: Index) -> Term:
        """Return the term of the entry at ``index``. The lowest valid index is ``first_index - 1``.

        Raise ``Compacted`` for a lower index, and ``ValueError`` for an index beyond the end of the log.
        """

    def reset_at(self, meta: SnapshotMeta, hard_state: HardState | None = None) -> None:
        """Discard all entries and restart the log after a snapshot, whose files must already be durable (SAFETY 24)."""

    def compact_prefix(self, up_to: Index) -> None:
        """Discard the entries up to and including index ``up_to``. Do nothing if they are already discarded."""

    def prepare(self) -> None:
        """Do preparatory work, such as preallocating a file, that would otherwise slow down the next ``append``.

        The replica calls this when it is idle. Raise ``StorageFailed`` if the disk fails.
        """

    def confirm_tail(self) -> None:
        """Clear the ``is_tail_suspect`` flag, once a leader has resent every entry that may have been lost."""

    def close(self) -> None:
        """Close all files. This method is idempotent, and writes nothing because all writes are already durable."""


def check_consecutive(entries: Sequence[Entry], base: Index, last: Index) -> None:
    """Raise ``ValueError`` unless ``entries`` are consecutive and start in the range ``base + 1`` to ``last + 1``."""
    if not entries:
        return
    first = entries[0].index
    if not base < first <= last + 1:
        raise ValueError(f"appended entries must start at an index from {base + 1} to {last + 1}, got {first}")
    if entries[-1].index - first != len(entries) - 1 or (
        len(entries) > 1 and any(entry.index != index for index, entry in enumerate(entries, first))
    ):
        raise ValueError(f"the entries appended at index {first} must have consecutive indexes")


def check_range(low: Index, high: Index, first: Index, last: Index) -> None:
    if low < first:
        raise Compacted(low, first)
    if not low <= high <= last + 1:
        raise ValueError(
            f"invalid range of log entries: expected low <= high <= {last + 1}, got low={low} and high={high}"
        )
