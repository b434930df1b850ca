"""The tables of state machines (``fsm.Table``): ordered maps in memory that the engine can load, undo, watch, copy and compare.

A plugin sees a mapping. The engine uses the ``TableSet``, which has all tables of a replica:

- *scopes*: ``begin`` ... ``commit`` or ``rollback``. Rollback undoes every change inside; commit lists them as (table, key, old or ABSENT,
  new or ABSENT), one for each key;
- *views*: ``freeze`` gives a copy-on-write view of all rows at that moment. Starting one costs nothing. If a row changes while it is open,
  the view keeps the old one. It is read in slices, so that the loop never waits for it;
- a *digest* of each table: the sum of a hash for each row. So it does not depend on their order, and a change costs only its own row. Rows
  are hashed when ``digest`` is called.

Keys and rows are checked when they are written, and stored as decoding their bytes would give them: so a handler finds the same types on a
replica that got them from a snapshot (SAFETY 39). They are immutable, so nothing changes without the engine's knowledge. Their size is
limited, so whatever is in a table fits into a snapshot, and into a message to watchers (SAFETY 38).

Not thread-safe: all of it is used in the engine's loop only.
"""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterable, Iterator, Mapping, MutableMapping, Sequence
from gc import is_tracked
from hashlib import blake2b
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, Generic, Protocol, TypeVar, overload
from weakref import WeakSet

from sortedcontainers import SortedDict

from tauraft.errors import TooLarge
from tauraft.fsm.codec import CodecError, ValueCodec, codec_of, pack_bytes
from tauraft.fsm.packing import is_same
from tauraft.fsm.resolve import schema_of
from tauraft.fsm.schema import HAS_CUSTOM, MAY_ALTER
from tauraft.fsm.uncollected import untrack, untrack_row
from tauraft.limits import MAX_KEY_BYTES, MAX_ROW_BYTES
from tauraft.records import dataclass

K = TypeVar("K")
V = TypeVar("V")
D = TypeVar("D")

DIGEST_BITS: Final = 128
MODULUS = 1 << DIGEST_BITS
_HASHER: Final = blake2b(digest_size=DIGEST_BITS // 8)  # a copy is made more quickly than a new one

_replace: Final = dict.__setitem__  # for a key that a SortedDict has: the order stays


class Absent:
    """No row."""

    def __repr__(self) -> str:
        return "ABSENT"


class _Beyond:
    """Greater than anything that a key may have."""

    def __gt__(self, other: object) -> bool:
        return True

    def __lt__(self, other: object) -> bool:
        return False


ABSENT: Final = Absent()
BEYOND: Final = _Beyond()
Change = tuple[str, Any, Any, Any]


class Table(MutableMapping[K, V], Generic[K, V]):
    """An ordered map of immutable keys to immutable rows: the state of a plugin.

    It is sorted by key: ``range``, ``count``, ``first`` and ``last`` take O(log n), ``len`` O(1). Only the handler of a command may write.
    Adding or removing keys while iterating raises ``RuntimeError``; wrong types raise ``TypeError``, and values that are too large
    ``TooLarge``.
    """

    __slots__ = (
        "_is_torn",
        "_may_alter",
        "_pack_key",
        "_pack_row",
        "_set",
        "digest",
        "key_codec",
        "name",
        "owner",
        "row_codec",
        "rows",
        "shape",
        "stale",
    )

    def __init__(self, owner: str, name: str, key_hint: Any, row_hint: Any) -> None:
        self.owner = owner
        self.name = f"{owner}/{name}"
        self.key_codec: ValueCodec = codec_of(schema_of(key_hint))
        self.row_codec: ValueCodec = codec_of(schema_of(row_hint), freezes=True)
        self._pack_key = self.key_codec.pack
        self._pack_row = self.row_codec.pack
        self._may_alter = bool((self.key_codec.schema.traits | self.row_codec.schema.traits) & MAY_ALTER)
        self.rows: Any = SortedDict()  # others only read it
        self._set: TableSet | None = None
        self.shape = 0  # changes whenever a key is added or removed
        self._is_torn = False  # the stack was exhausted in the middle of a change
        # For TableSet: the digest without the latest changes, and the old rows of the keys that changed since.
        self.digest = 0
        self.stale: dict[Any, Any] = {}

    def __getitem__(self, key: K) -> V:
        row: V = self.rows[key]
        return row

    @overload
    def get(self, key: K, /) -> V | None: ...
    @overload
    def get(self, key: K, /, default: V) -> V: ...
    @overload
    def get(self, key: K, /, default: D) -> V | D: ...
    def get(self, key: K, /, default: Any = None) -> Any:
        return self.rows.get(key, default)

    if not TYPE_CHECKING:  # as a ``MutableMapping`` has it, which raises and catches for each key that is not there

        def pop(self, key, default=ABSENT):
            if default is not ABSENT and key not in self.rows:
                return default
            row = self.rows[key]
            del self[key]
            return row

    def __contains__(self, key: object) -> bool:
        return key in self.rows

    def __len__(self) -> int:
        return len(self.rows)

    def __iter__(self) -> Iterator[K]:
        return self._guarded(iter(self.rows))

    def __setitem__(self, key: K, row: V) -> None:
        packed_key, packed_row = self._pack_key(key), self._pack_row(row)
        if not self.key_codec.is_exact:
            key = self.key_codec.unpack(packed_key)
        if not self.row_codec.is_exact:
            row = self.row_codec.unpack(packed_row)
        if self._may_alter and not is_same([self._pack_key(key), self._pack_row(row)], [packed_key, packed_row]):
            raise TypeError(
                f"a row of {self.name} would change whenever it is read: its __post_init__ must be idempotent"
            )
        old = self.rows.get(key, ABSENT)
        if old is ABSENT and len(pack_bytes(packed_key)) > MAX_KEY_BYTES:
            raise self._too_large("key", packed_key, MAX_KEY_BYTES)
        if row is not None and len(pack_bytes(packed_row)) > MAX_ROW_BYTES:
            raise self._too_large("row", packed_row, MAX_ROW_BYTES)
        if is_tracked(row):
            untrack_row(row)
        self._record(key, old)
        if old is not ABSENT:
            _replace(self.rows, key, row)
            return
        self.shape += 1
        try:
            self.rows[key] = row
        except RecursionError:
            self._is_torn = True
            raise

    def __delitem__(self, key: K) -> None:
        old = self.rows[key]
        self._record(key, old)
        self.shape += 1
        try:
            self._remove(key)
        except RecursionError:
            self._is_torn = True
            raise

    def range(self, low: K | None = None, high: K | None = None, *, reverse: bool = False) -> Iterator[tuple[K, V]]:
        """(key, row) with low <= key < high, in order; None is no bound."""
        rows = self.rows
        if not rows:
            return iter(())
        keys = rows.irange(low, high, (True, False), reverse)
        return ((key, rows[key]) for key in self._guarded(keys))

    def under(self, *first: Any) -> Iterator[tuple[K, V]]:
        """(key, row) of the keys that begin with ``first``, in order, for tables whose keys are tuples:
        ``waiters.under(name)``.
        """
        low: Any = first
        high: Any = (*first, BEYOND)
        return self.range(low, high)

    def count(self, low: K | None = None, high: K | None = None) -> int:
        """How many keys there are with low <= key < high, in O(log n)."""
        rows = self.rows
        start = 0 if low is None else rows.bisect_left(low)
        return max(0, (len(rows) if high is None else rows.bisect_left(high)) - start)

    def first(self) -> tuple[K, V] | None:
        return self.rows.peekitem(0) if self.rows else None

    def last(self) -> tuple[K, V] | None:
        return self.rows.peekitem(-1) if self.rows else None

    def _guarded(self, keys: Iterator[K]) -> Iterator[K]:
        shape = self.shape
        for key in keys:
            yield key
            if self.shape != shape:
                raise RuntimeError(f"table {self.name} was changed while it was iterated: take list(...) of it first")

    def _record(self, key: Any, old: Any) -> None:
        tables = self._set
        if tables is None or not tables.marks:
            raise RuntimeError(f"table {self.name} can only be changed by a command")
        if tables.writer != self.owner:
            raise RuntimeError(f"{tables.writer} may read {self.owner}, not change it")
        tables.journal += (self, key, old)
        for view in tables.views:
            view.preserve(self, key, old)

    def _too_large(self, what: str, packed: Any, limit: int) -> TooLarge:
        size = len(pack_bytes(packed))
        return TooLarge(f"a {what} of {self.name} would have {size} bytes: the limit is {limit}; nothing changed")

    def _remove(self, key: Any) -> None:
        if key is None:
            self.rows.clear()  # a table with one row; looking for None among sorted keys would compare it with them
        else:
            del self.rows[key]

    # For TableSet: without checks and without recording changes.

    def restore_row(self, key: Any, row: Any) -> None:
        if self._is_torn:
            # The list of sorted keys may not fit the dict any more: rebuild it from the dict.
            found = dict(dict.items(self.rows))
            self.rows.clear()
            self.rows.update(found)
            self._is_torn = False
        if row is ABSENT:
            if key in self.rows:  # it may not have been set yet
                self.shape += 1
                self._remove(key)
        else:
            if key not in self.rows:
                self.shape += 1
            self.rows[key] = row

    def adopt(self, rows: Any, digest: int) -> Any:
        """Use these rows (a SortedDict) from now on. Returns the old ones."""
        before, self.rows = self.rows, rows
        self.digest, self.stale = digest, {}
        self.shape += 1
        return before

    def fold(self, max_rows: int) -> int:
        """Hash some of the rows that have changed. Returns how many."""
        count, total, stale = min(max_rows, len(self.stale)), self.digest, self.stale
        for _ in range(count):
            key, old = stale.popitem()
            new = self.rows.get(key, ABSENT)
            # Both rows were checked when they were set.
            encoded = self.key_codec.encode_accepted(key)
            if old is not ABSENT:
                total -= row_hash(self.name, encoded, self.row_codec.encode_accepted(old))
            if new is not ABSENT:
                total += row_hash(self.name, encoded, self.row_codec.encode_accepted(new))
        self.digest = total % MODULUS
        return count


class TableSet:
    """All tables of one replica."""

    def __init__(self) -> None:
        self._tables: dict[str, Table[Any, Any]] = {}
        self.journal: list[Any] = []  # table, key, old row; table, key, old row; ...
        self.marks: list[int] = []  # of each open scope: where its changes begin in the journal
        self.views: list[_Observer] = []
        self._unfolded: dict[str, Table[Any, Any]] = {}  # tables with rows that their digest does not include yet
        self.writer = ""
        _all_sets.add(self)
        if _untrack_maps not in gc.callbacks:
            gc.callbacks.append(_untrack_maps)

    @property
    def in_scope(self) -> bool:
        return bool(self.marks)

    def __iter__(self) -> Iterator[Table[Any, Any]]:
        return iter(self._tables.values())

    def __getitem__(self, name: str) -> Table[Any, Any]:
        return self._tables[name]

    def find(self, name: str) -> Table[Any, Any] | None:
        return self._tables.get(name)

    def add(self, table: Table[Any, Any]) -> None:
        if table.name in self._tables:
            raise ValueError(f"there is a table {table.name} already")
        table._set = self
        self._tables[table.name] = table

    def consist_of(self, tables: Iterable[Table[Any, Any]]) -> None:
        """From now on, have these tables and no others, each with its rows. An upgrade uses this, and so does undoing
        it.
        """
        self._tables, before = {table.name: table for table in tables}, self._tables
        for table in before.values():
            table._set = None
        for table in self:
            table._set = self
        self._unfolded = {table.name: table for table in self if table.stale}

    # Scopes.

    def begin(self) -> None:
        self.marks.append(len(self.journal))

    def commit(self) -> list[Change]:
        """Close the innermost scope. The outermost one returns what changed; inner ones return nothing."""
        self.marks.pop()
        journal = self.journal
        if self.marks or not journal:
            return []
        self.journal = []
        changes = []
        for table, key, old in [journal] if len(journal) == 3 else _first_changes(journal):
            new = table.rows.get(key, ABSENT)
            if new is not old:
                stale = table.stale
                if not stale:
                    self._unfolded[table.name] = table
                if key not in stale:
                    stale[key] = old
                elif stale[key] is new:
                    del stale[key]  # it came and went, as waiters and timers do
                change = (table.name, key, old, new)
                untrack(change)
                changes.append(change)
        return changes

    def rollback(self) -> None:
        """Close the innermost scope, and undo all its changes."""
        mark = self.marks.pop()
        journal = self.journal
        while len(journal) > mark:
            old, key, table = journal.pop(), journal.pop(), journal.pop()
            table.restore_row(key, old)

    # Digest.

    def digest(self) -> int:
        """The sum over all rows of a 128-bit hash of table, key and row."""
        self.fold(self.stale_rows)
        return sum(table.digest for table in self) % MODULUS

    @property
    def stale_rows(self) -> int:
        """How many rows ``digest`` would have to hash now."""
        return sum(len(table.stale) for table in self._unfolded.values())

    def fold(self, max_rows: int) -> None:
        """Hash some of the rows that have changed, so that ``digest`` has less to do."""
        for name, table in list(self._unfolded.items()):
            max_rows -= table.fold(max_rows)
            if table.stale:
                return
            del self._unfolded[name]

    # Views and loading.

    def freeze(self, tables: Sequence[Table[Any, Any]] | None = None) -> FrozenView:
        """A view of all tables, or of these."""
        if self.marks:
            raise RuntimeError("a view is taken between entries, not inside a command")
        view = FrozenView(list(self) if tables is None else tables, self.views.remove)
        self.views.append(view)
        return view

    def load(self, rows: Iterator[tuple[str, bytes, bytes]]) -> None:
        """Replace all rows by encoded ones (table, key, row). Raises ``CodecError``; ``KeyError`` for an unknown table."""
        tables = list(self)
        self.adopt(tables, load_rows(tables, rows))

    def adopt(self, tables: Sequence[Table[Any, Any]], loaded: LoadedRows) -> list[Any]:
        """Have exactly ``tables``, with the rows that were loaded for them. Takes no time, whatever their number.
        Returns the old rows.
        """
        if self.marks:
            raise RuntimeError("rows are replaced between entries, not inside a command")
        kept = {id(table) for table in tables}
        before = []
        for table in self._tables.values():
            if id(table) not in kept:
                before.append(table.adopt(SortedDict(), 0))
                table._set = None
        self._tables = {table.name: table for table in tables}
        for table in tables:
            table._set = self
            before.append(table.adopt(loaded.rows[table.name], loaded.digests[table.name]))
        self._unfolded = {}
        return before


@dataclass(frozen=True, slots=True)
class LoadedRows:
    """For each table by name: its rows as a SortedDict, and their digest."""

    rows: dict[str, Any]
    digests: dict[str, int]

    @property
    def digest(self) -> int:
        return sum(self.digests.values()) % MODULUS


def load_rows(tables: Iterable[Table[Any, Any]], rows: Iterable[tuple[str, bytes, bytes]]) -> LoadedRows:
    """Decode rows for ``TableSet.adopt``. Uses only the tables' codecs, so any thread may do it.

    Rows are inserted one by one, since they come in order: building a map of a million at once would hold the GIL for a
    tenth of a second.
    """
    found: dict[str, tuple[Any, Callable[[bytes], Any], Callable[[bytes], Any]]] = {
        table.name: (SortedDict(), _decoder(table.key_codec), _decoder(table.row_codec)) for table in tables
    }
    digests = dict.fromkeys(found, 0)
    for name, key, row in rows:
        loaded, decode_key, decode_row = found[name]
        decoded = decode_row(row)
        if is_tracked(decoded):
            untrack_row(decoded)
        loaded[decode_key(key)] = decoded
        digests[name] += row_hash(name, key, row)
    return LoadedRows(
        {name: loaded for name, (loaded, _, _) in found.items()},
        {name: digest % MODULUS for name, digest in digests.items()},
    )


def _decoder(codec: ValueCodec) -> Callable[[bytes], Any]:
    """Return a function that decodes stored bytes, and raises ``CodecError`` if the plugin's code changes the value."""

    def decode_unchanged(data: bytes) -> Any:
        value = codec.decode(data)
        if codec.encode_accepted(value) != data:
            raise CodecError(
                "the value changes when it is read, so its __post_init__ or its decode function was edited"
            )
        return value

    return decode_unchanged if codec.schema.traits & (MAY_ALTER | HAS_CUSTOM) else codec.decode


def _first_changes(journal: Sequence[Any]) -> Iterable[Sequence[Any]]:
    """(table, key, the row that it had before) for each key that changed, in the order in which they changed."""
    found: dict[tuple[str, Any], Sequence[Any]] = {}
    for place in range(0, len(journal), 3):
        found.setdefault((journal[place].name, journal[place + 1]), journal[place : place + 3])
    return found.values()


_all_sets: Final[WeakSet[TableSet]] = WeakSet()


def _untrack_maps(phase: str, info: Mapping[str, int]) -> None:
    """The collector would look at each row once more in the map that has it. It tracks the map again whenever a row is added."""
    if phase == "start" and info["generation"] == 2:
        for tables in list(_all_sets):
            for table in list(tables._tables.values()):
                if is_tracked(table.rows):
                    untrack(table.rows)


def row_hash(table: str, key: bytes, row: bytes) -> int:
    hasher = _HASHER.copy()
    hasher.update(b"%d:%d:%b%b" % (len(table), len(key), table.encode(), key))
    hasher.update(row)
    return int.from_bytes(hasher.digest())


class _Observer(Protocol):
    def preserve(self, table: Table[Any, Any], key: Any, old: Any) -> None:
        """Called before a row changes."""


class FrozenView:
    """All rows as they were when the view was taken; they may change meanwhile. Close it after use.

    It keeps old rows only of keys that the walk has not reached yet. Tables made later do not concern it.
    """

    def __init__(self, tables: Sequence[Table[Any, Any]], closed: Callable[[FrozenView], None]) -> None:
        self._tables = tables
        # By identity, because an upgrade may replace a table by another one with the same name. None until a row changes: most tables never
        # change meanwhile.
        self._kept: dict[int, Any] = {id(table): None for table in self._tables}
        self._walked: dict[int, Any] = {}  # up to this key, inclusive
        self._closed = closed

    def preserve(self, table: Table[Any, Any], key: Any, old: Any) -> None:
        identity = id(table)
        if identity not in self._kept:
            return
        kept = self._kept[identity]
        if kept is not None and key in kept:
            return
        last = self._walked.get(identity, ABSENT)
        if last is ABSENT or (last is not None and key > last):
            if kept is None:
                kept = self._kept[identity] = SortedDict()
            kept[key] = old

    def rows(self, max_rows: int) -> Iterator[list[tuple[str, Any, Any]]]:
        """(table, key, row): tables in the order in which they were added, rows by key, at most ``max_rows`` in a
        slice.
        """
        for table in self._tables:
            name, now = table.name, table.rows
            last: Any = ABSENT
            while keys := self._next_keys(now, self._kept[id(table)], last, max_rows):
                last = self._walked[id(table)] = keys[-1]
                kept = self._kept[id(table)] or ()
                found = []
                for key in keys:
                    row = kept[key] if key in kept else now[key]
                    if row is not ABSENT:
                        found.append((name, key, row))
                if found:
                    yield found
            del self._kept[id(table)]

    @staticmethod
    def _next_keys(now: Any, kept: Any, last: Any, count: int) -> list[Any]:
        """The next keys, of those that exist now and those that existed when the view was taken."""
        if last is None:
            return []  # a table with one row has the key None; for irange it would mean "from the start"
        after = () if last is ABSENT else (last, None, (False, True))
        keys = list(islice(now.irange(*after), count))
        if not kept:
            return keys
        gone = [key for key in islice(kept.irange(*after), count) if key not in now]
        return sorted(keys + gone)[:count] if gone else keys

    def close(self) -> None:
        self._kept.clear()
        self._closed(self)
