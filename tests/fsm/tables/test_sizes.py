"""The size of a table depends only on its rows, and not on how the table came to have them."""

from __future__ import annotations

import tracemalloc
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from random import Random
from typing import Any

import pytest

from tauraft.fsm.tables import Growth, Table, TableSet
from tauraft.fsm.tables.loading import load_rows
from tauraft.fsm.tables.sizes import row_size
from tests.fsm.sample_tables import make, write


@dataclass(frozen=True, slots=True)
class Order:
    customer: str
    lines: tuple[tuple[str, int], ...] = ()


ROWS: list[tuple[Any, Callable[[int], Any]]] = [
    (None, lambda n: None),
    (int, lambda n: 7**n % (1 << 62)),
    (bytes, lambda n: bytes(n * 10)),
    (tuple[int, int, int, int, int, int, int, int], lambda n: (n,) * 8),
    (tuple[int, int, int, int, int, int, int, int, int], lambda n: (n,) * 9),
    (tuple[Decimal, date] | None, lambda n: (Decimal(n), date(2000 + n, 1, 1))),
    (Mapping[str, int], lambda n: {f"k{place}": place for place in range(n)}),
    (Order, lambda n: Order(f"customer {n}", tuple((f"item {place}", place) for place in range(n)))),
]


def encoded(table: Table[Any, Any]) -> list[tuple[str, bytes, bytes]]:
    return [(table.name, table.key_codec.encode(key), table.row_codec.encode(row)) for key, row in table.items()]


def counted(table: Table[Any, Any]) -> int:
    """Compute the table's size from its encoded rows alone, as a process without the plugin does."""
    return sum(row_size(key, row, False) for _, key, row in encoded(table))


@pytest.mark.parametrize(("hint", "row_of"), ROWS)
def test_the_size_follows_commits_and_rollbacks_and_survives_a_snapshot(
    hint: Any, row_of: Callable[[int], Any]
) -> None:
    random = Random(1)
    tables, table = make(int, hint)
    for _ in range(150):
        before, digest = counted(table), load_rows([table], encoded(table)).digest
        tables.begin()
        for _ in range(random.randrange(4)):
            if random.random() < 0.3:
                table.pop(random.randrange(6), None)
            else:
                table[random.randrange(6)] = row_of(random.randrange(30))
        assert before + tables.growth().size_bytes == counted(table) <= tables.size_bound
        if random.random() < 0.3:
            assert (tables.size_bytes(), tables.digest()) == (before, digest)
            tables.size_bound = max(before, counted(table))
        if random.random() < 0.3:
            tables.rollback()
        else:
            tables.commit()
    restored, copy = TableSet(), Table[Any, Any]("acme", "rows", int, hint)
    restored.adopt([copy], load_rows([copy], encoded(table)))
    assert restored.size_bytes() == restored.size_bound == tables.size_bytes() == counted(table) > 0


def test_a_size_is_measured_only_when_its_bound_reaches_the_threshold() -> None:
    tables, table = make(str, bytes)
    for number in range(3):
        write(tables, table, {"k": bytes([number])})
    bound = tables.size_bound
    assert (tables.size_unless_below(bound + 1), tables.stale_rows) == (bound, 1)
    assert tables.size_unless_below(bound) == tables.size_bound == counted(table) < bound


def test_stored_size_and_growth_follow_the_level_3_formula() -> None:
    tables, table = make(str, tuple[int, ...])
    write(tables, table, {"k": (1,) * 8})
    assert tables.size_bytes() == 256 + 2 + 9
    tables.begin()
    table["k"] = (1,) * 10
    assert tables.growth() == Growth(2 + 2 * 48, 0, 1)


@pytest.mark.parametrize(("hint", "row_of"), ROWS)
def test_the_size_is_near_the_memory_that_rows_take(hint: Any, row_of: Callable[[int], Any]) -> None:
    tables, table = make(str, hint)
    write(tables, table, {f"key {number}": row_of(number % 30) for number in range(300)})
    rows = encoded(table)
    tracemalloc.start()
    try:
        loaded = load_rows([table], rows)
        memory_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert memory_bytes / 1.5 < loaded.sizes[table.name] < memory_bytes * 4
