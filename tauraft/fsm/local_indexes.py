"""Indexes that each member derives from the rows with its own code (SAFETY 116).

From cluster level 8 on, the indexes of third-party plugins are not replicated. Their entries are in no ``TableSet``, so
effects, digests and snapshots never contain them. The indexed table reports each change of a row, including its undo.

A handler's write goes through ``check``, which may refuse it. Any other row has been committed already, perhaps by other
code, and must be accepted. If the function cannot index such a row, the row is a *fault*, and lookups fail meanwhile.
"""

from __future__ import annotations

from collections.abc import Callable
from copy import copy
from heapq import merge
from itertools import islice
from typing import Any, Final, TypeAlias

from sortedcontainers import SortedDict

from tauraft.errors import Refused, TooLarge
from tauraft.fsm.codecs.batch_encoding import encode_plain
from tauraft.fsm.codecs.tolerant import tolerant_codec
from tauraft.fsm.indexes import DeclaredIndex, Index, entries_table, is_left_out, not_unique
from tauraft.fsm.packing import pack_bytes
from tauraft.fsm.tables import ABSENT, BEYOND, PROGRESS_ROWS, Table
from tauraft.fsm.tables.kept import KEPT, has_kept, readable
from tauraft.fsm.tables.sizes import ROW_BYTES
from tauraft.fsm.tables.uncollected import never_collect, never_collect_all, never_collect_map, stays_tracked
from tauraft.limits import MAX_KEY_BYTES

SORTED_ROWS: Final = 8 * PROGRESS_ROWS  # a sort holds the GIL, and takes about 5 ms for this many entries

Entry: TypeAlias = tuple[tuple[Any, Any], int]  # the pair (value, key of the row), and its encoded length
Indexed: TypeAlias = Entry | str | None  # a str describes a fault, and None means that the index leaves the row out


class LocalIndex:
    """The entries of one index on this member. ``function`` takes the key and the row."""

    def __init__(
        self, name: str, index: DeclaredIndex, table: Table[Any, Any], function: Callable[[Any, Any], Any]
    ) -> None:
        self.name, self.table = name, table
        self.entries = entries_table(name, index, table.owner)  # each row is the encoded length of its key
        self.faults: dict[Any, str] = {}  # by the key of the row: why it cannot be indexed
        self._index, self._function = index, function
        self._hides_entries = stays_tracked(self.entries.key_codec.schema)
        # By the key of the row. Removing an entry therefore works even if the function now gives another value.
        self._entry_of: dict[Any, tuple[Any, Any]] = {}

    def for_table(self, table: Table[Any, Any]) -> LocalIndex:
        """Return an empty index with the same declaration, for another table of the same types."""
        return LocalIndex(self.name, self._index, table, self._function)

    def reader(self) -> Index[Any, Any, Any]:
        """Return the object through which the state machine's handlers use the index."""
        reader = copy(self._index.declared)
        reader._table, reader._complete_entries = self.table, self.complete_entries
        return reader

    def complete_entries(self) -> Table[Any, Any]:
        """Return the entries for a lookup. Raises ``Refused`` if the lookup could miss a row."""
        if self.faults:
            raise Refused("incomplete-index", self.problem)
        return self.entries

    @property
    def problem(self) -> str:
        """A description of the faults for operators and callers, or an empty string if there are none."""
        if not self.faults:
            return ""
        key, why = next(iter(self.faults.items()))
        others = f" and {len(self.faults) - 1:,} more" if len(self.faults) > 1 else ""
        return (
            f"the index {self.name} cannot be used, because it lacks the row {key!r:.80}{others} of "
            f"{self.table.name} ({why}). Deploy code that can index every row, or rewrite or delete those rows"
        )

    # Writes of handlers and migrations.

    def check(self, key: Any, row: Any) -> Indexed:
        """Return what ``put`` needs for a row that is about to be written. Raises if the write must be refused.

        A write may keep a fault or a duplicate, but must not add one.
        """
        entry = self._entry_or_fault(key, row) if key in self.faults else self._entry(key, row)
        if isinstance(entry, tuple) and entry[0] != self._entry_of.get(key):
            if self._index.is_unique and key not in self.faults:
                self.complete_entries()  # a row that the index lacks may have the same value
            self._check_new(entry, others=0)
        return entry

    def _check_new(self, entry: Entry, others: int) -> None:
        (value, _), size_bytes = entry
        if size_bytes > MAX_KEY_BYTES:
            raise TooLarge(
                f"a key of {self.entries.name} would have {size_bytes} bytes: the limit is {MAX_KEY_BYTES}; "
                "nothing changed"
            )
        if self._index.is_unique and self.entries.count((value,), (value, BEYOND)) > others:
            raise not_unique(self.name, self._index, value)

    def check_all(self) -> None:
        """Raise if the table has a row that a handler could not have written with this index."""
        self.complete_entries()
        for entry in dict.items(self.entries.rows):
            self._check_new(entry, others=1)

    def put(self, key: Any, entry: Indexed) -> None:
        """Replace the entry for ``key``. This is idempotent, so a rollback repairs a call that was interrupted."""
        entries, before = self.entries, self._entry_of.get(key)
        if self.faults:
            self.faults.pop(key, None)
        if before is not None:
            if isinstance(entry, tuple) and before == entry[0] and before in entries.rows:
                return
            if before in entries.rows:
                entries.size_bytes -= ROW_BYTES + entries.rows[before]
            entries.restore_row(before, ABSENT)
            del self._entry_of[key]
        if isinstance(entry, str):
            self.faults[key] = entry
        elif entry is not None:
            if self._hides_entries:
                never_collect(entry[0])
            self._entry_of[key] = entry[0]
            entries.restore_row(*entry)
            entries.size_bytes += ROW_BYTES + entry[1]

    # Rows that must be accepted.

    def update(self, key: Any, row: Any) -> None:
        """Follow a change of the table that cannot be refused. ``row`` may be ``ABSENT``."""
        self.put(key, None if row is ABSENT else self._entry_or_fault(key, row))

    def update_all(self, batch: list[tuple[Any, Any]]) -> None:
        """Follow many changes as ``update`` does. No row may be ``ABSENT``."""
        if plain := {entry[0][1]: entry for entry in self._plain_entries(batch)}:
            for key, _ in batch:
                self.put(key, plain.get(key))
        else:
            for key, row in batch:
                self.update(key, row)

    def build(self, rows: dict[Any, Any], on_progress: Callable[[], object] = lambda: None) -> None:
        """Fill the empty index with ``rows``, which its table has or is about to adopt.

        A worker thread may call this while nothing else uses the index. No step holds the GIL for long.
        """
        sizes: dict[tuple[Any, Any], int] = {}
        pairs = iter(dict.items(rows))
        while batch := list(islice(pairs, PROGRESS_ROWS)):
            sizes.update(self._plain_entries(batch) or self._checked_entries(batch))
            on_progress()
        ordered: dict[tuple[Any, Any], int] = {}
        try:
            unsorted, runs = iter(sizes), []
            while run := sorted(islice(unsorted, SORTED_ROWS)):
                runs.append(run)
                on_progress()
            merged = merge(*runs)
            while part := list(islice(merged, SORTED_ROWS)):
                if self._hides_entries:
                    never_collect_all(part, self.entries.key_codec.schema)
                ordered.update(zip(part, map(sizes.__getitem__, part), strict=True))
                self._entry_of.update([(entry[1], entry) for entry in part])
                on_progress()
            self.entries.adopt(SortedDict(ordered), 0, ROW_BYTES * len(sizes) + sum(sizes.values()))
        except MemoryError:
            raise
        except BaseException as error:  # a dataclass may compare its values with code of its own
            self._entry_of.clear()
            self.faults |= dict.fromkeys([key for _, key in sizes], _described(error))
        never_collect_map(self.entries.rows)

    def _plain_entries(self, batch: list[tuple[Any, Any]]) -> list[Entry]:
        """Return the entries of many rows by a fast path, or none if any of the rows needs ``_checked_entries``."""
        keys, rows = zip(*batch, strict=True)
        if has_kept(keys + rows):
            return []
        try:
            # Each row gets its two calls in a row, as in ``_entry``, so that both notice the same impure functions.
            twice = zip(map(self._function, keys, rows), map(self._function, keys, rows), strict=True)
            values, again = zip(*twice, strict=True)
            if values != again:
                return []
            found = [entry for entry in zip(values, keys, strict=True) if entry[0] is not None]
            encoded = encode_plain(self.entries.key_codec.schema, found)
            return [] if encoded is None else list(zip(found, map(len, encoded), strict=True))
        except MemoryError:
            raise
        except BaseException:
            return []

    def _checked_entries(self, batch: list[tuple[Any, Any]]) -> list[Entry]:
        found = []
        for key, row in batch:
            if isinstance(entry := self._entry_or_fault(key, row), str):
                self.faults[key] = entry
            elif entry is not None:
                found.append(entry)
        return found

    def clear(self) -> Any:
        """Remove all entries, and return their map, which the caller should free in a worker thread."""
        self._entry_of, self.faults = {}, {}
        return self.entries.clear_unrecorded()

    # Sizes and checks.

    def size_of(self, key: Any, row: Any) -> int:
        """Return the size of the entry that a row would have, or 0 if it would have none."""
        entry = None if row is ABSENT else self._entry_or_fault(key, row)
        return ROW_BYTES + entry[1] if isinstance(entry, tuple) else 0

    def matches_rows(self) -> bool:
        """Return whether the index function still gives the value of each entry. This reads all entries."""
        return all(self._function(key, self.table[key]) == value for value, key in self.entries.rows)

    def _entry_or_fault(self, key: Any, row: Any) -> Indexed:
        try:
            return self._entry(key, row)
        except MemoryError:
            raise
        except BaseException as error:  # the function is plugin code
            return _described(error)

    def _entry(self, key: Any, row: Any) -> Entry | None:
        if type(row) in KEPT or type(key) in KEPT:
            key, row = readable(self.table.name, key), readable(self.table.name, row)
        value = self._function(key, row)
        codec, entry, is_indexed = self.entries.key_codec, (value, key), not is_left_out(value)
        try:
            packed = codec.pack(entry) if is_indexed else None  # this checks the value's type before it is compared
        except TypeError:  # the value may be a dataclass with unknown fields
            packed = tolerant_codec(codec.schema, keeps_unknown=False).pack(entry)
        if self._function(key, row) != value:
            raise RuntimeError(
                f"the function of the index {self.name} gives different values for the same row; it must depend only "
                "on the row and its key"
            )
        return (entry if codec.is_exact else codec.unpack(packed), len(pack_bytes(packed))) if is_indexed else None


def _described(error: BaseException) -> str:
    try:
        return f"{type(error).__name__}: {error}"[:200]
    except Exception:  # a plugin's exception may have a faulty ``__str__``
        return type(error).__name__
