"""Large tables cost the garbage collector nothing per row, and otherwise behave as small tables do."""

from __future__ import annotations

import gc
import sys
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from ctypes import CDLL, ArgumentError
from dataclasses import dataclass
from random import Random
from typing import Any
from uuid import UUID

import pytest

from tauraft.fsm.legacy import at_level
from tauraft.fsm.tables import Table, TableSet
from tauraft.fsm.tables.loading import load_rows
from tauraft.fsm.tables.uncollected import LARGE_MAP_ROWS, find_untrack
from tauraft.protocol.system import Transaction
from tauraft_plugins.queues.fsm import Queues
from tauraft_primitives.queues.messages import Enqueue
from tests.primitives.harness import Harness

MANY = min(LARGE_MAP_ROWS, 100_000) + 2_000  # the limit is huge if maps cannot be hidden


@dataclass(frozen=True)
class Row:
    number: int


def filled(count: int, key_hint: Any = int, key_of: Callable[[int], Any] = int) -> tuple[TableSet, Table[Any, Row]]:
    tables, table = TableSet(), Table[Any, Row]("acme", "rows", key_hint, Row)
    tables.add(table)
    tables.writer = "acme"
    with committed(tables):
        table.update({key_of(number): Row(number) for number in range(count)})
    tables.digest()
    return tables, table


@contextmanager
def committed(tables: TableSet) -> Iterator[None]:
    tables.begin()
    yield
    tables.commit()


@pytest.fixture
def always_large(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tauraft.fsm.tables.LARGE_MAP_ROWS", 0)


def walked_from(root: object) -> int:
    """Return how many references a full collection follows in the containers that ``root`` holds, hidden or not."""
    gc.collect()
    seen, waiting, count = {id(root)}, [root], 0
    while waiting:
        parts = gc.get_referents(holder := waiting.pop())
        count += len(parts) * gc.is_tracked(holder)
        for part in parts:
            if id(part) not in seen and not callable(part):
                seen.add(id(part))
                waiting.append(part)
    return count


@pytest.mark.slow
@pytest.mark.dependency_internals
def test_gc_traversal_does_not_grow_with_a_queue(always_large: None) -> None:
    replica = Harness(Queues)
    session, put = replica.open(), replica.registry.encode(Enqueue("jobs", b"item"))
    walked = []
    for _ in range(2):
        assert session.run(Transaction((put,) * 1_000)).value
        assert session.run(Transaction((put,) * 1_000)).value
        assert session.run(Transaction((put,) * 100)).value
        replica.machine.tables.digest()
        walked.append(walked_from(replica.machine.tables))
    assert len(replica.fsm(Queues).items) == 4_200
    assert walked[1] - walked[0] < 100


def add_singly(tables: TableSet, table: Table[int, Row]) -> None:
    for number in range(MANY, MANY + 3_000):
        table[number] = Row(number)


def add_together(tables: TableSet, table: Table[int, Row]) -> None:
    table.update({number: Row(number) for number in range(MANY, MANY + 3_000)})


def replace_one(tables: TableSet, table: Table[int, Row]) -> None:
    table[5] = Row(0)


def roll_back(tables: TableSet, table: Table[int, Row]) -> None:
    tables.begin()
    table[5] = Row(0)
    del table[6]
    tables.rollback()


@pytest.mark.parametrize("change", [add_singly, add_together, replace_one, roll_back])
@pytest.mark.dependency_internals
def test_a_large_table_stays_hidden_from_the_gc_after_each_kind_of_change(
    change: Callable[[TableSet, Table[int, Row]], None],
) -> None:
    tables, table = filled(MANY)
    with committed(tables):
        change(tables, table)
    assert walked_from(table.rows) < 200


def test_a_loaded_table_stays_hidden_from_the_gc_after_a_write() -> None:
    tables, table = filled(MANY)
    encoded = [(table.name, table.key_codec.encode(key), table.row_codec.encode(row)) for key, row in table.items()]
    tables.adopt([table], load_rows([table], encoded))
    assert walked_from(table.rows) < 200
    with committed(tables):
        table[-1] = Row(0)
    assert walked_from(table.rows) < 200


def test_a_view_hides_its_old_rows_from_the_gc() -> None:
    tables, table = filled(MANY)
    view = tables.freeze()
    with committed(tables):
        for number in range(MANY):
            del table[number]
    tables.digest()
    batches = view.rows(100)
    rows = next(batches)
    assert walked_from(view._kept) < 200
    rows += [row for batch in batches for row in batch]
    assert rows == [(table.name, number, Row(number)) for number in range(MANY)]


def test_no_bytecode_runs_while_a_write_exposes_the_table_to_the_gc() -> None:
    """Between any two bytecodes, another thread could start a collection, which would walk the whole table."""
    tables, table = filled(MANY)
    seen = set()

    def trace(frame: Any, event: str, argument: object) -> Any:
        frame.f_trace_opcodes = True
        seen.add(gc.is_tracked(table.rows))
        return trace

    before = sys.gettrace()
    with committed(tables):
        sys.settrace(trace)
        try:
            table[0] = table[-1] = Row(1)
            table.update({number: Row(0) for number in range(MANY, MANY + 40)})
        finally:
            sys.settrace(before)
    assert seen == {False}


def play(key_hint: Any, key_of: Callable[[int], Any]) -> list[Any]:
    """Write, delete and roll back at random, and return everything that a replica could observe."""
    (tables, table), random, observed = filled(50, key_hint, key_of), Random(1), []
    view = tables.freeze()
    for turn in range(200):
        tables.begin()
        for _ in range(5):
            table[key_of(random.randrange(100))] = Row(turn)
            table.pop(key_of(random.randrange(100)), None)
        if turn % 20 == 0:
            table.update({key_of(1_000 * turn + 100 + number): Row(turn) for number in range(40, 0, -1)})
        observed += [tables.commit() if random.random() < 0.7 else tables.rollback(), table.first(), table.count()]
    return [*observed, list(table.items()), tables.digest(), tables.size_bytes(), list(view.rows(7))]


@pytest.mark.parametrize(
    ("key_hint", "key_of"),
    [(int, int), (tuple[str, int], lambda number: ("a", number)), (UUID, lambda number: UUID(int=number))],
)
@pytest.mark.dependency_internals
def test_a_hidden_table_gives_the_same_changes_rows_and_digest(
    key_hint: Any, key_of: Callable[[int], Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    expected = play(key_hint, key_of)
    for rows in (0, 50):  # the table is hidden all the time, or it crosses the threshold repeatedly
        monkeypatch.setattr("tauraft.fsm.tables.LARGE_MAP_ROWS", rows)
        assert play(key_hint, key_of) == expected


def test_the_rows_of_a_hidden_table_are_freed_with_the_table() -> None:
    tables, table = filled(MANY)
    row = weakref.ref(table[0])
    del tables, table
    gc.collect()
    assert row() is None


def at_depth(frames: int, run: Callable[[], None]) -> None:
    return at_depth(frames - 1, run) if frames else run()


def failures_near_the_stack_limit() -> list[tuple[int, int, type]]:
    """Return (number of the write, depth, error) for each write that fails. Check that a rollback repairs the table."""
    tables, table = filled(3)
    before, failures = list(table.items()), []
    writes: list[Callable[[Row], None]] = [
        lambda row: table.__setitem__(1, row),
        lambda row: table.__setitem__(-1, row),
        lambda row: table.update(dict.fromkeys(range(10, 50), row)),
    ]
    for number, write in enumerate(writes):
        for frames in range(sys.getrecursionlimit() - 150, sys.getrecursionlimit()):
            row = Row(9)
            tables.begin()
            try:
                at_depth(frames, lambda: write(row))  # noqa: B023
            except (RecursionError, ArgumentError) as error:
                failures.append((number, frames, type(error)))
            tables.rollback()
            assert list(table.items()) == before
    return failures


@pytest.mark.slow
@pytest.mark.dependency_internals
@pytest.mark.parametrize("level", [3, 4])
def test_a_write_to_a_hidden_table_needs_no_more_stack(level: int, monkeypatch: pytest.MonkeyPatch) -> None:
    with at_level(level):
        expected = failures_near_the_stack_limit()
        monkeypatch.setattr("tauraft.fsm.tables.LARGE_MAP_ROWS", 0)
        assert failures_near_the_stack_limit() == expected != []
    assert not any(error is ArgumentError for *_, error in expected), "calls in C do not count towards the limit"


def test_nothing_is_hidden_if_python_does_not_export_the_function() -> None:
    class NoExports:
        def __getitem__(self, name: str) -> Any:
            return CDLL(None)[f"{name}_is_missing"]

    value: list[int] = []
    find_untrack(NoExports())(value)
    assert gc.is_tracked(value)
