"""The contract of a replica's log on disk (``LogStore``), and its errors.

One replica calls it, **from one thread at a time**. Every method is synchronous, and what it wrote is *durable when it
returns*. If a method raises, the log in memory is unchanged, and on disk it is either unchanged or as if the call had
succeeded. (Nobody was told of a success, so both are right.)

The log has a *base* (an index with its term: 0, a snapshot, or the last compacted entry) and the entries after it,
without gaps. ``tauraft.testing.check_log_store`` checks a store against all of this.

SAFETY 23, 25 and 32 apply here: the hard state is written in the same sync as the entries; a half-written last record
is dropped silently, but one that may have been damaged later makes the tail *suspect*; a failed sync is final.
"""

from __future__ import annotations

import errno
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Protocol

from tauraft.core import Entry, HardState, Index, SnapshotMeta, Term
from tauraft.errors import DataDirectoryError
from tauraft.records import dataclass
from tauraft.storage.file_system import is_transient


class StorageError(Exception):
    """Base class of a log store's errors, except ``ValueError`` for a caller's mistake."""


class LogCorrupt(StorageError, DataDirectoryError):
    """What is on disk is not what was written. ``offset``: where in the file; None for a fault of a directory.

    Raised by ``open``, or by a ``read`` that finds it; nothing was changed.
    """

    def __init__(self, path: str, offset: int | None, what: str) -> None:
        place = "" if offset is None else f" at byte {offset}"
        super().__init__(
            f"{path}: {what}{place}. Nothing was changed. If other members of the cluster hold the log, "
            "move the namespace's folder away and start again: the node rejoins as a new member. If this was the last "
            "one, keep the folder: what its snapshots hold can be read, they are Parquet files."
        )
        self.path = path
        self.offset = offset
        self.what = what


class StorageFull(StorageError):
    """There is no space below ``path``, or no file descriptor or memory is free: the call had no effect. The log is as before, and the call
    can be repeated once there is.

    Whether a command took effect cannot be known here: other members may have its entry.
    """

    def __init__(self, path: str, what: str = "there is no space left") -> None:
        super().__init__(f"{path}: {what}")
        self.path = path


class StorageFailed(StorageError):
    """A sync or write failed, so what is on disk is unknown.

    That is final: each later call raises it, too. Stop the node.
    """


@contextmanager
def final_failures(path: str) -> Iterator[None]:
    """For writes: raises ``StorageFull`` if there is no space or no descriptor, and ``StorageFailed`` for any other
    failure.
    """
    try:
        yield
    except OSError as error:
        raise failure(path, error) from error


def failure(path: str, error: OSError) -> StorageFull | StorageFailed:
    """The exception for a failed write."""
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return StorageFull(path)
    if error.errno in (errno.EMFILE, errno.ENFILE):
        return StorageFull(path, f"no file can be opened ({error.strerror}; see `ulimit -n`)")
    if is_transient(error):
        return StorageFull(path, f"the system refuses for now ({error.strerror})")
    return StorageFailed(failure_of(path, error))


def failure_of(path: str, error: OSError) -> str:
    """The text of ``StorageFailed``."""
    return (
        f"{path}: writing failed ({error}). What is on disk is unknown, so this node must stop; "
        "restart it once the disk is sound: it goes on with what can be verified."
    )


class Compacted(StorageError):
    """The entry asked for is no longer in the log; a snapshot covers it."""

    def __init__(self, index: Index, first_index: Index) -> None:
        super().__init__(f"entry {index} is compacted; the first one in the log is {first_index}")
        self.index = index
        self.first_index = first_index


@dataclass(frozen=True, slots=True)
class Recovered:
    """What ``open`` found.

    ``first_index`` is ``last_index + 1`` if there are no entries; ``first_index - 1`` is the base.
    ``snapshot``: the snapshot at which the log was last reset, as long as the base is still there.
    ``is_tail_suspect``: the last record was lost, and may have been acknowledged (SAFETY 23). Start as a non-voter
    until a leader has sent it again, then call ``confirm_tail``. Until then this stays True over restarts.
    """

    first_index: Index
    last_index: Index
    hard_state: HardState
    snapshot: SnapshotMeta | None
    is_tail_suspect: bool


class LogStore(Protocol):
    def open(self) -> Recovered:
        """Called once, before any other method. Raises ``LogCorrupt``."""

    @property
    def first_index(self) -> Index: ...

    @property
    def last_index(self) -> Index: ...

    def append(self, entries: Sequence[Entry], hard_state: HardState | None = None) -> None:
        """Write ``entries``, consecutive, and the hard state in one sync.

        They start at ``last_index + 1`` at most. If they start lower, they replace the entries from their first index
        on, in the same sync. Raises ``StorageFull``, ``StorageFailed``; ``ValueError`` for a gap, or an index at or
        below the base.
        """

    def save_hard_state(self, hard_state: HardState) -> None:
        """As ``append`` without entries."""

    def read(self, low: Index, high: Index, max_bytes: int) -> list[Entry]:
        """Entries ``low <= index < high``, as many as fit ``max_bytes`` of data, but at least one.

        Recent entries come from memory. Raises ``Compacted``, ``LogCorrupt``; ``StorageFull`` if they cannot be read now, but later;
        ``ValueError`` beyond the end.
        """

    def term(self, index: Index) -> Term:
        """The term of an entry, or of the base. Raises ``Compacted`` below it, ``ValueError`` beyond the end."""

    def reset_at(self, meta: SnapshotMeta, hard_state: HardState | None = None) -> None:
        """Drop everything: the log now starts after the snapshot, whose files are durable already (SAFETY 24)."""

    def compact_prefix(self, up_to: Index) -> None:
        """Drop the entries up to ``up_to``, which becomes the base. If it is below the base, nothing happens."""

    def prepare(self) -> None:
        """Do what the next ``append`` would otherwise have to do first, if there is anything. Called when nobody waits for
        this replica. Raises ``StorageFailed``.
        """

    def confirm_tail(self) -> None:
        """The log again has all that a leader says it had acknowledged: the tail is no longer suspect."""

    def close(self) -> None:
        """Close all files. It may be called twice. Nothing is written: all that was acknowledged is durable already."""


def check_consecutive(entries: Sequence[Entry], base: Index, last: Index) -> None:
    """Raise ``ValueError`` unless ``entries`` may be appended to a log with this base and end."""
    if not entries:
        return
    first = entries[0].index
    if not base < first <= last + 1:
        raise ValueError(f"an append at {first} does not fit a log with base {base} and last entry {last}")
    if entries[-1].index - first != len(entries) - 1 or (
        len(entries) > 1 and any(entry.index != index for index, entry in enumerate(entries, first))
    ):
        raise ValueError(f"the entries appended at {first} are not consecutive")


def check_range(low: Index, high: Index, first: Index, last: Index) -> None:
    if low < first:
        raise Compacted(low, first)
    if not low <= high <= last + 1:
        raise ValueError(f"entries {low} to {high} were asked of a log that ends at {last}")
