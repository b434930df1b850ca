"""Declared indexes, which find the rows of a table by a value that is computed from each row (SAFETY 63).

The entries of an index are the keys ``(value, key of the row)`` of a hidden table. ``local_indexes`` keeps them for
third-party plugins from cluster level 8 on. Any other index is *stored*: ``IndexWriter`` writes its entries in the same
transaction as the indexed table, so they are part of the replicated state.
"""

from __future__ import annotations

import typing
from collections.abc import Callable, Iterator, Mapping
from copy import copy
from typing import Any, Generic, TypeVar, cast

from tauraft.errors import Refused
from tauraft.fsm.codecs.resolve import has_order, schema_of
from tauraft.fsm.legacy import BELOW_LEVEL_5
from tauraft.fsm.schema import MUTABLE, Schema
from tauraft.fsm.tables import ABSENT, BEYOND, UNDER_ADVICE, Table, TableSet
from tauraft.fsm.tables.uncollected import never_collect
from tauraft.records import dataclass

T = TypeVar("T")
K = TypeVar("K")
V = TypeVar("V")


class Index(Generic[T, K, V]):
    """An ordered index of a table, which tauraft keeps up to date. Declare it in the body of a state machine::

        jobs: Table[UUID, Job]
        by_owner: Index[str, UUID, Job] = Index("jobs", lambda job: job.owner)

    The type parameters are the indexed value, and the key and the row of the table. The value may have any type that a
    key may have. Lookups return ``(key, row)`` pairs of the table, sorted by value and then by key.

    ``value_of`` must depend on nothing but the row. If it returns None, or a tuple that contains None, the row is left
    out of the index. Looking up such a value finds nothing. If the function also needs the key, use ``with_key``.

    With ``unique=True``, writing a second row with the same value raises ``Refused`` with the code ``not-unique``. To
    swap the values of two rows, remove one row first, and store it again last.

    You may add, change or remove an index without a new version, because each member builds it from the rows when it
    starts. Duplicates that exist by then may stay. If the function raises for an existing row, or returns a wrong type,
    each lookup raises ``Refused`` with the code ``incomplete-index``, until that row is rewritten or deleted.
    """

    __slots__ = ("_complete_entries", "_table", "_table_name", "_unique", "_value_of")
    # Only the copy that belongs to an instance of the state machine has these.
    _table: Table[K, V]
    _complete_entries: Callable[[], Table[Any, Any]]

    def __init__(self, table: str, value_of: Callable[[V], T | None], *, unique: bool = False) -> None:
        if type(table) is not str or not callable(value_of) or type(unique) is not bool:
            raise TypeError('declare an index with the name of a table and a function: Index("jobs", lambda job: ...)')
        self._table_name, self._unique = table, unique
        self._value_of: Callable[[K, V], T | None] = lambda key, row: value_of(row)

    @classmethod
    def with_key(cls, table: str, value_of: Callable[[K, V], T | None], *, unique: bool = False) -> Index[T, K, V]:
        """Declare an index whose function takes the key and the row::

            seats: Table[tuple[str, int], Booking]
            by_guest: Index[tuple[str, str], tuple[str, int], Booking] = Index.with_key(
                "seats", lambda key, booking: (key[0], booking.guest)
            )

        The index works like any other.
        """
        index = cls(table, cast(Any, value_of), unique=unique)
        index._value_of = value_of
        return index

    def __len__(self) -> int:
        return len(self._complete_entries())

    def __contains__(self, value: T | None) -> bool:
        return self.get(value) is not None

    def get(self, value: T | None) -> tuple[K, V] | None:
        """Return the first ``(key, row)`` pair with this value, or None."""
        return next(self.find(value), None)

    def find(self, value: T | None, *, reverse: bool = False) -> Iterator[tuple[K, V]]:
        """Iterate over the ``(key, row)`` pairs with this value."""
        return iter(()) if is_left_out(value) else self._rows((value,), (value, BEYOND), reverse)

    def range(self, low: T | None = None, high: T | None = None, *, reverse: bool = False) -> Iterator[tuple[K, V]]:
        """Iterate over the ``(key, row)`` pairs with ``low <= value < high``. None means unbounded."""
        return self._rows(None if low is None else (low,), None if high is None else (high,), reverse)

    def under(self, *first: Any, reverse: bool = False) -> Iterator[tuple[K, V]]:
        """Iterate over the ``(key, row)`` pairs whose value is a tuple that starts with ``first``."""
        return iter(()) if is_left_out(first) else self._rows((first,), ((*first, BEYOND),), reverse, UNDER_ADVICE)

    def first(self) -> tuple[K, V] | None:
        """Return the ``(key, row)`` pair with the lowest value, or None if the index is empty."""
        return next(self.range(), None)

    def last(self) -> tuple[K, V] | None:
        """Return the ``(key, row)`` pair with the highest value, or None if the index is empty."""
        return next(self.range(reverse=True), None)

    def count(self, value: T | None) -> int:
        """Return the number of rows with this value, in O(log n)."""
        return 0 if is_left_out(value) else self._complete_entries().count((value,), (value, BEYOND))

    def _rows(self, low: Any, high: Any, reverse: bool, advice: str = "") -> Iterator[tuple[K, V]]:
        rows, complete = self._table if self._table.is_keeping else self._table.rows, self._complete_entries()
        try:
            entries = complete.range(low, high, reverse=reverse)
        except TypeError as error:
            if advice:
                error.add_note(advice)
            raise
        for (_, key), _ in entries:
            self._table.visited += 1
            yield key, rows[key]


def is_left_out(value: Any) -> bool:
    """Return whether ``value`` is or contains None, at a cluster level where that is no error."""
    if value is None:
        return not BELOW_LEVEL_5.get()
    return isinstance(value, tuple) and any(map(is_left_out, value))


@dataclass(frozen=True, slots=True)
class DeclaredIndex:
    """An index of a state machine class, with its resolved types."""

    declared: Index[Any, Any, Any]
    table: str
    is_unique: bool
    value_hint: Any
    value_schema: Schema
    table_hints: tuple[Any, Any]

    @property
    def function(self) -> Callable[[Any, Any], Any]:
        """The function that takes a key and a row, and returns the indexed value."""
        return self.declared._value_of


def resolve_index(
    where: str, plugin: str, declared: object, hint: Any, tables: Mapping[str, tuple[Any, Any]]
) -> DeclaredIndex:
    """Check the declaration ``where: hint = declared`` against the class's ``tables``. Raises ``TypeError``."""
    if not isinstance(declared, Index) or typing.get_origin(hint) is not Index:
        raise TypeError(
            f"{where}: an index needs both its types and its definition, as in "
            'by_owner: Index[str, UUID, Job] = Index("jobs", lambda job: job.owner)'
        )
    (value_hint, key_hint, row_hint), table = typing.get_args(hint), declared._table_name
    if table not in tables:
        raise TypeError(f"{where}: there is no table {table!r}; the tables are {', '.join(tables) or 'none'}")
    if (key_hint, row_hint) != tables[table]:
        raise TypeError(
            f"{where}: its last two types must be the key and the row of the table {table}. If that table has changed, "
            "declare the index again, or remove it with drops="
        )
    if not has_order(schema_of(key_hint, plugin)):
        raise TypeError(f"{where}: {table} has a single row, and cannot be indexed")
    try:
        schema = schema_of(value_hint, plugin)
    except TypeError as error:
        raise TypeError(f"{where}: its value cannot be stored: {error}") from error
    if schema.traits & MUTABLE or not has_order(schema):
        raise TypeError(
            f"{where}: its values have no order; use a type that a table's key may have, such as int, str or a tuple. "
            "Leave `| None` out of the type, even if the function returns None for rows that are not indexed"
        )
    return DeclaredIndex(declared, table, declared._unique, value_hint, schema, tables[table])


def entries_table(name: str, index: DeclaredIndex, owner: str) -> Table[Any, Any]:
    """Return an empty table for the entries of the index ``name``. Only such a table has a dot in its short name."""
    key_hint: Any = tuple[index.value_hint, index.table_hints[0]]  # type: ignore[name-defined]
    entries: Table[Any, None] = Table(owner, f"{index.table}.{name}", key_hint, None)
    entries.is_hidden = True
    return entries


def not_unique(name: str, index: DeclaredIndex, value: Any) -> Refused:
    return Refused("not-unique", f"another row of {index.table} has the value {value!r:.100} in the index {name}")


class IndexWriter:
    """Keeps the hidden table ``entries`` of a stored index in step with the rows of ``table``."""

    def __init__(self, name: str, index: DeclaredIndex, table: Table[Any, Any]) -> None:
        self.name, self.table, self.entries = name, table, entries_table(name, index, table.owner)
        self._index, self._function = index, index.function

    def for_table(self, table: Table[Any, Any]) -> IndexWriter:
        """Return an empty index with the same declaration, for another table of the same types."""
        return IndexWriter(self.name, self._index, table)

    def reader(self) -> Index[Any, Any, Any]:
        """Return the object through which the state machine's handlers use the index."""
        reader = copy(self._index.declared)
        reader._table, reader._complete_entries = self.table, lambda: self.entries
        return reader

    def replace(self, key: Any, old: Any, new: Any) -> None:
        """Update the entry for ``key``, whose row changes from ``old`` to ``new``. Either may be ``ABSENT``."""
        before, value = self._stored_entry(key, old), None if new is ABSENT else self._value_of(key, new)
        if before is not None:
            if before[0] == value:
                return
            del self.entries[before]
        if value is None:
            return
        entry, entries = (value, key), self.entries
        entries[entry] = None  # this checks the value's type, before it is compared with others
        never_collect(entry)
        if self._index.is_unique and entries.count((value,), (value, BEYOND)) > 1:
            raise not_unique(self.name, self._index, value)

    def size_of(self, key: Any, row: Any) -> int:
        """Return the size that the entry of a stored row counts towards the quota."""
        entry = self._stored_entry(key, row)
        return 0 if entry is None else self.entries.size_of(entry, None)

    def matches_rows(self) -> bool:
        """Return whether the index function still gives the value of each stored entry. This reads all entries."""
        return all(self._value_of(key, self.table.rows[key]) == value for value, key in self.entries.rows)

    def _value_of(self, key: Any, row: Any) -> Any:
        value = self._function(key, row)
        return None if is_left_out(value) else value

    def _stored_entry(self, key: Any, row: Any) -> tuple[Any, Any] | None:
        value = None if row is ABSENT else self._value_of(key, row)
        if value is None:
            return None
        if (value, key) not in self.entries.rows:
            raise RuntimeError(
                f"the function of the index {self.name} gives another value than when this row was stored. It must "
                "depend only on the row, and may change only in a new version of the state machine"
            )
        return value, key


class TableIndexes:
    """All stored indexes of one table. The table calls ``replace`` before each change of a row."""

    def __init__(self, writers: list[IndexWriter]) -> None:
        self._writers = writers

    def replace(self, tables: TableSet, key: Any, old: Any, new: Any) -> None:
        """Update every index, or none if one of them raises, because the handler may catch the error and go on."""
        tables.begin()
        try:
            for writer in self._writers:
                writer.replace(key, old, new)
        except BaseException:
            tables.rollback()
            raise
        tables.commit()

    def size_of(self, key: Any, row: Any) -> int:
        return sum(writer.size_of(key, row) for writer in self._writers)
