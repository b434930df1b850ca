"""What the engine does with tables: undo, changes, copy-on-write views, digests."""

from __future__ import annotations

import gc
import sys
import weakref
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta, timezone
from decimal import Decimal
from random import Random
from typing import Any
from uuid import UUID

import pytest

from tauraft.errors import TooLarge
from tauraft.fsm.tables import ABSENT, Table, TableSet
from tauraft.fsm.tables.loading import load_rows
from tauraft.limits import MAX_KEY_BYTES, MAX_ROW_BYTES
from tests.fsm.sample_tables import all_rows, make, write


def test_a_rolled_back_command_leaves_no_trace() -> None:
    tables, table = make()
    write(tables, table, {"a": 1, "b": 2})
    before = tables.digest()
    tables.begin()
    table["a"] = 9
    del table["b"]
    table["c"] = 3
    tables.rollback()
    assert dict(table) == {"a": 1, "b": 2}
    assert tables.digest() == before


def test_commit_lists_each_changed_key_once_with_old_and_new() -> None:
    tables, table = make()
    write(tables, table, {"a": 1})
    tables.begin()
    table["a"] = 2
    table["a"] = 3
    table["b"] = 1
    del table["b"]
    assert tables.commit() == [("acme/rows", "a", 1, 3)]
    tables.begin()
    del table["a"]
    assert tables.commit() == [("acme/rows", "a", 3, ABSENT)]


def test_rows_and_keys_of_another_type_are_refused() -> None:
    tables, table = make()
    tables.begin()
    with pytest.raises(TypeError):
        table["a"] = "not a number"
    with pytest.raises(TypeError):
        table[1] = 1
    with pytest.raises(TypeError):
        table["a"] = True


def test_a_stored_row_equals_the_row_loaded_from_a_snapshot() -> None:
    """A stored row must equal the row that a replica loads from a snapshot, including the type of each field."""
    tables, table = make(tuple[float, datetime], Measured)
    given = [1, 2]
    there = timezone(timedelta(hours=2))
    write(tables, table, {(1, datetime(2026, 1, 1, 2, tzinfo=there)): Measured(3, given, None)})  # type: ignore[arg-type]
    given.append(3)
    restored: Table[Any, Any] = Table("acme", "rows", tuple[float, datetime], Measured)
    TableSet().adopt([restored], load_rows([restored], rows_of(table)))
    assert repr(list(table.items())) == repr(list(restored.items()))
    assert repr(list(table.values())) == "[Measured(width=3.0, parts=(1, 2), note=None)]"


@dataclass(frozen=True, slots=True)
class Measured:
    width: float
    parts: tuple[int, ...]
    note: str | None


def rows_of(table: Table[Any, Any]) -> list[tuple[str, bytes, bytes]]:
    return [(table.name, table.key_codec.encode(key), table.row_codec.encode(row)) for key, row in table.items()]


def test_oversized_keys_and_rows_are_refused() -> None:
    tables, table = make(str, bytes)
    tables.begin()
    table["a"] = bytes(MAX_ROW_BYTES - 5)
    table["k" * (MAX_KEY_BYTES - 5)] = b""
    with pytest.raises(TooLarge):
        table["a"] = bytes(MAX_ROW_BYTES)
    with pytest.raises(TooLarge):
        table["k" * MAX_KEY_BYTES] = b""


def test_writing_outside_a_command_or_to_another_plugins_table_is_refused() -> None:
    tables, table = make()
    with pytest.raises(RuntimeError):
        table["a"] = 1
    tables.begin()
    tables.writer = "somebody.else"
    with pytest.raises(RuntimeError):
        table["a"] = 1


def test_adding_while_iterating_is_refused() -> None:
    tables, table = make()
    write(tables, table, {"a": 1, "b": 2})
    tables.begin()
    with pytest.raises(RuntimeError):
        for key in table:
            table[key + "x"] = 1


@pytest.mark.parametrize("slice_size", [1, 2, 3, 7, 1000])
def test_a_view_is_isolated_from_concurrent_writes(slice_size: int) -> None:
    random = Random(slice_size)
    for _ in range(30):
        tables, table = make()
        write(tables, table, {f"{random.randrange(60):02}": random.randrange(9) for _ in range(40)})
        view = tables.freeze()
        still = tables.freeze()
        expected = all_rows(still, 1000)
        still.close()
        found = []
        for rows in view.rows(slice_size):
            found += rows
            tables.begin()
            for _ in range(random.randrange(6)):
                key = f"{random.randrange(60):02}"
                if random.random() < 0.5:
                    table.pop(key, None)
                else:
                    table[key] = random.randrange(9)
            tables.commit()
        view.close()
        assert found == expected


def test_iterating_a_view_of_a_single_row_table_terminates() -> None:
    # The only key is None, which the ordered map also uses for "no bound". If the two were confused, the iteration
    # would restart forever.
    tables, table = make(None, int)
    write(tables, table, {None: 5})
    view = tables.freeze()
    assert len(all_rows(view, 1)) == 1
    view.close()


def test_a_view_is_unaffected_when_its_table_is_replaced() -> None:
    """A plugin upgrade replaces a table in this way while a snapshot is being written."""
    tables, table = make()
    write(tables, table, {f"{number}": number for number in range(10)})
    view = tables.freeze()
    expected = list(table.items())
    fresh: Table[str, int] = Table(table.owner, table.name.rpartition("/")[2], str, int)
    tables.consist_of([fresh])
    write(tables, fresh, {f"{number}": -1 for number in range(20)})
    assert [(key, row) for _, key, row in all_rows(view, 3)] == expected
    view.close()


def test_a_view_keeps_no_copy_of_a_row_that_it_has_already_returned() -> None:
    tables, table = make()
    write(tables, table, {f"{number}": number for number in range(10)})
    view = tables.freeze()
    walk = view.rows(5)
    next(walk)
    write(tables, table, {f"{number}": -1 for number in range(10)})
    assert [key for kept in view._kept.values() for key in kept] == ["5", "6", "7", "8", "9"]
    assert [row for rows in walk for _, _, row in rows] == [5, 6, 7, 8, 9]
    view.close()


def test_a_view_does_not_repeat_the_row_of_a_single_row_table_after_a_write() -> None:
    tables, table = make(None, int)
    write(tables, table, {None: 5})
    view = tables.freeze()
    walk = view.rows(5)
    assert next(walk) == [(table.name, None, 5)]
    write(tables, table, {None: 6})
    assert list(walk) == []
    view.close()


def test_the_first_write_to_a_single_row_table_can_be_rolled_back() -> None:
    # Searching the sorted keys for the row would compare None with None. The resulting error would stop every replica.
    tables, table = make(None, int)
    tables.begin()
    table[None] = 5
    tables.rollback()
    assert len(table) == 0
    write(tables, table, {None: 5})
    tables.begin()
    del table[None]
    tables.commit()
    assert list(table) == []


def test_the_digest_depends_on_the_rows_alone() -> None:
    one, first = make()
    write(one, first, {"a": 1, "b": 2})
    write(one, first, {"a": 5, "c": 3})
    other, second = make()
    write(other, second, {"c": 3})
    write(other, second, {"b": 2, "a": 5})
    assert one.digest() == other.digest()
    write(other, second, {"a": 6})
    assert one.digest() != other.digest()


def test_loading_the_rows_of_a_view_gives_the_same_digest() -> None:
    tables, table = make()
    write(tables, table, {f"{number}": number for number in range(100)})
    view = tables.freeze()
    rows = all_rows(view, 7)
    view.close()
    fresh, copy = make()
    encoded = [(name, table.key_codec.encode(key), table.row_codec.encode(row)) for name, key, row in rows]
    fresh.adopt([copy], load_rows([copy], encoded))
    assert dict(copy) == dict(table)
    assert fresh.digest() == tables.digest()
    assert copy.digest == table.digest, "and of each table"


def test_keys_of_a_range_are_counted() -> None:
    tables, table = make()
    write(tables, table, dict.fromkeys("abcde", 1))
    for low, high in ((None, None), ("b", None), (None, "b"), ("b", "d"), ("aa", "dd"), ("d", "b"), ("x", None)):
        assert table.count(low, high) == len(list(table.range(low, high))), (low, high)


@dataclass(frozen=True, slots=True, weakref_slot=True)
class Weak:
    name: str


@dataclass(frozen=True, slots=True)
class Inner:
    name: str


@dataclass(frozen=True, slots=True)
class Outer:
    inner: Inner
    several: tuple[Inner, ...]


def test_the_garbage_collector_tracks_no_row_and_no_change() -> None:
    tables, table = TableSet(), Table[int, Outer]("acme", "rows", int, Outer)
    tables.add(table)
    tables.writer = "acme"
    tables.begin()
    for number in range(10):
        table[number] = Outer(Inner("a"), (Inner("b"),))
    changes = tables.commit()
    loaded = load_rows([table], rows_of(table)).rows[table.name]
    assert len(changes) == len(loaded) == 10
    for row in (*table.values(), *loaded.values()):
        assert not any(map(gc.is_tracked, (row, row.inner, row.several, *row.several)))
    assert not any(map(gc.is_tracked, changes))


@dataclass(frozen=True)
class Payment:
    id: UUID
    amount: Decimal


@dataclass(frozen=True)
class Tagged:
    tags: frozenset[UUID]
    parts: Mapping[str, Inner]


@dataclass(frozen=True, order=True)
class Seat:
    number: int


def tracked_parts(value: Any) -> list[Any]:
    """Return the objects in ``value`` that the collector tracks. Classes and other shared objects do not count."""
    if type(value) not in (tuple, UUID, Decimal) and not isinstance(
        value, dict | frozenset | Inner | Payment | Tagged | Seat
    ):
        return []
    return [value] * gc.is_tracked(value) + [one for part in gc.get_referents(value) for one in tracked_parts(part)]


@pytest.mark.parametrize(
    ("key_hint", "row_hint", "pair"),
    [
        (UUID, None, lambda number: (UUID(int=number), None)),
        (tuple[str, UUID], None, lambda number: (("a", UUID(int=number)), None)),
        (Seat, None, lambda number: (Seat(number), None)),
        (int, Payment, lambda number: (number, Payment(UUID(int=number), Decimal(number)))),
        (int, Tagged, lambda number: (number, Tagged(frozenset({UUID(int=number)}), {"a": Inner("b")}))),
    ],
)
def test_the_garbage_collector_tracks_no_key_and_no_part_of_a_row(
    key_hint: Any, row_hint: Any, pair: Callable[[int], tuple[Any, Any]]
) -> None:
    tables, table = make(key_hint, row_hint)
    write(tables, table, dict([pair(0)]))
    write(tables, table, dict(map(pair, range(1, 100))))
    loaded = load_rows([table], rows_of(table)).rows[table.name]
    assert [
        one for stored in (*table, *table.values(), *loaded, *loaded.values()) for one in tracked_parts(stored)
    ] == []


def test_the_garbage_collector_does_not_walk_the_sorted_keys_of_a_large_table() -> None:
    tables, table = make()
    write(tables, table, {f"key {number}": 0 for number in range(6_000)})
    tables.digest()
    for rows in (table.rows, load_rows([table], rows_of(table)).rows[table.name]):
        assert not [one for one in gc.get_referrers(rows.peekitem(3_500)[0]) if type(one) is list and len(one) > 100]


def test_tables_add_no_callback_to_the_garbage_collector() -> None:
    """Python discards exceptions in such a callback, so a Ctrl-C that arrives during the callback would be lost."""
    make()
    assert not [callback for callback in gc.callbacks if callback.__module__.startswith("tauraft")]


def test_a_row_that_the_collector_does_not_see_is_freed_with_its_last_reference() -> None:
    tables, table = TableSet(), Table[int, Weak]("acme", "rows", int, Weak)
    tables.add(table)
    tables.writer = "acme"
    tables.begin()
    table[1] = Weak("x")
    tables.commit()
    freed = weakref.ref(table[1])
    tables.begin()
    del table[1]
    tables.commit()
    tables.digest()
    assert freed() is None


def at_depth(frames: int, run: Callable[[], None]) -> None:
    if frames:
        at_depth(frames - 1, run)
    else:
        run()


def test_a_recursion_error_during_a_change_leaves_the_table_intact() -> None:
    tables, rows = TableSet(), Table[int, int]("a", "rows", int, int)
    tables.add(rows)
    tables.writer = "a"
    tables.begin()
    rows.update({0: 0, 10: 1, 20: 2})
    tables.commit()
    was_cut = 0
    for change in (lambda: rows.__setitem__(15, 1), lambda: rows.__delitem__(10)):
        for frames in range(sys.getrecursionlimit()):
            tables.begin()
            try:
                at_depth(frames, change)
            except RecursionError:
                was_cut += 1
            tables.rollback()
            assert list(rows.items()) == [(0, 0), (10, 1), (20, 2)]
    assert was_cut
