"""Chooses which records of a plugin's history to evict, and deletes them (SAFETY 54, docs/internals/quota.md).

Choosing only reads, so the runner can find out whether a command would fit before it deletes anything. The choice
depends only on the plugin's rows and their encoded sizes. Changing how it is made needs a new cluster level.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Container, Iterable, Iterator
from itertools import islice
from typing import Any, Final

from tauraft.fsm import FSM, QueryContext, Table
from tauraft.fsm.history import HistoryRecord, KeepsHistory
from tauraft.fsm.tables import TableSet
from tauraft.records import dataclass

# The most records that one ``EvictHistory`` command deletes. This takes about 15 ms.
MAX_EVICTED: Final = 500


@dataclass(frozen=True, slots=True)
class Wanted:
    """Describes which of a plugin's oldest records to choose.

    Records are chosen until they add up to ``size_bytes``, or until there are ``max_records`` of them. The newest
    ``spared`` records are never chosen. Neither is a record with a row in ``written``, which has (table name, key) pairs.
    """

    size_bytes: int
    max_records: int | None = None
    spared: int = 0
    written: Container[tuple[str, Any]] = ()


@dataclass(frozen=True, slots=True)
class Eviction:
    """The chosen records of one plugin: their rows, their number, and the space that deleting them frees."""

    rows: tuple[tuple[Table[Any, Any], Any], ...] = ()
    records: int = 0
    size_bytes: int = 0


def largest_first(tables: TableSet, fsms: Iterable[FSM]) -> dict[str, int]:
    """Return the size of the committed rows of each plugin that keeps history, in the order of eviction.

    The largest plugin comes first, so that a busy queue does not push out the few records of a nightly job.
    """
    tables.fold(tables.stale_rows)
    sizes = Counter[str]()
    for table in tables:
        sizes[table.owner] += table.size_bytes
    names = [fsm.fsm_name for fsm in fsms if isinstance(fsm, KeepsHistory)]
    return {name: sizes[name] for name in sorted(names, key=lambda name: (-sizes[name], name))}


def choose(fsm: FSM, context: QueryContext, wanted: Wanted) -> Eviction:
    """Return the oldest records of a plugin's history, as many as are ``wanted``. This runs the plugin's code.

    Raises ``ValueError`` if the plugin yields a record that cannot be deleted. Every accepted record thus frees some
    space, which bounds the work even if the plugin yields records without end.
    """
    assert isinstance(fsm, KeepsHistory)
    own = {id(table) for table in fsm.tables()}
    seen: set[tuple[str, Any]] = set()
    rows: list[tuple[Table[Any, Any], Any]] = []
    records = size_bytes = 0
    for record in islice(_all_but_last(fsm.evictable(context), wanted.spared), wanted.max_records):
        places = {(table.name, key) for table, key in record}
        is_stored = all(id(table) in own and key in table for table, key in record)
        if not places or not is_stored or len(places) < len(record) or not seen.isdisjoint(places):
            raise ValueError(
                f"evictable() of {fsm.fsm_name} must yield records of one or more rows that exist in its own tables, "
                "and must name each row only once"
            )
        seen |= places
        if any(place in wanted.written for place in places):
            continue
        rows += record
        records += 1
        size_bytes += sum(table.size_of(key, table[key]) for table, key in record)
        # This also runs the functions of indexes, so that they cannot fail later, in ``delete``.
        size_bytes += sum(table.indexes.size_of(key, table[key]) for table, key in record if table.indexes)
        size_bytes += sum(index.size_of(key, table[key]) for table, key in record for index in table.local_indexes)
        if size_bytes >= wanted.size_bytes:
            break
    return Eviction(tuple(rows), records, size_bytes)


def delete(tables: TableSet, eviction: Eviction) -> None:
    """Delete the chosen rows in the open transaction."""
    writer = tables.writer
    for table, key in eviction.rows:
        tables.writer = table.owner
        del table[key]
    tables.writer = writer


def written_rows(tables: TableSet) -> set[tuple[str, Any]]:
    """Return the (table name, key) pair of each row that the open transactions have written or deleted."""
    return {(table.name, key) for table, key in zip(tables.journal[::3], tables.journal[1::3], strict=True)}


def _all_but_last(records: Iterable[HistoryRecord], count: int) -> Iterator[HistoryRecord]:
    held: deque[HistoryRecord] = deque()
    for record in records:
        # Copy the pairs too. If the plugin changed one later, a row that was never checked would be deleted.
        held.append([(table, key) for table, key in record])
        if len(held) > count:
            yield held.popleft()
