"""A row is stored as decoding would return it, and is copied for that only if it may differ."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import pytest

from tauraft.fsm.tables import Table, TableSet


@dataclass(frozen=True, slots=True)
class Tagged:
    tags: tuple[str, ...] = ()
    pairs: tuple[tuple[str, int], ...] = ()


@dataclass(frozen=True, slots=True)
class Measured:
    tags: tuple[str, ...]
    values: tuple[float, ...] = ()
    nested: tuple[tuple[int, ...], ...] = ()


def stored(row: Any) -> Any:
    tables, table = TableSet(), Table[str, Any]("test", "rows", str, type(row))
    tables.add(table)
    tables.begin()
    tables.writer = "test"
    table["k"] = row
    return table["k"]


def test_a_row_whose_sequences_are_tuples_is_not_copied() -> None:
    row = Tagged(("a",), (("b", 1),))
    assert stored(row) is row


@pytest.mark.parametrize(
    ("kind", "given", "expected"),
    [
        (Tagged, (["a"], ()), (("a",), ())),
        (Tagged, ((), [("b", 1)]), ((), (("b", 1),))),
        (Measured, ((), (1,)), ((), (1.0,))),
        (Measured, ((), (), ([1],)), ((), (), ((1,),))),
    ],
)
def test_a_row_with_lists_or_ints_for_floats_is_converted(
    kind: Any, given: tuple[Any, ...], expected: tuple[Any, ...]
) -> None:
    assert repr(stored(kind(*given))) == repr(kind(*expected))
