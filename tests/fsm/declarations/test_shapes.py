"""Tests which changes to the stored types of a state machine are compatible, and which types have the same shape."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum
from typing import Any, Literal

import pytest

from tauraft.fsm import FSM, Table
from tauraft.fsm.codecs.codec import compile_codec
from tauraft.fsm.codecs.resolve import schema_of
from tauraft.fsm.declarations.shapes import shape as shape_of_schema
from tauraft.server.state_machine.upgrades.rows import why_not_after


@dataclass(frozen=True, slots=True)
class Row:
    count: int


@dataclass(frozen=True, slots=True)
class RenamedRow:
    count: int


@dataclass(frozen=True, slots=True)
class RowWithNote:
    count: int
    note: str = ""
    tags: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class RowWithAnotherNote:
    count: int
    note: str = "none"


@dataclass(frozen=True, slots=True)
class RowThatNeedsMore:
    count: int
    size: int


class Few(Enum):
    A = 1


class More(Enum):
    A = 1
    B = 2


def shape(hint: Any) -> str:
    return shape_of_schema(schema_of(hint))


def version(number: int, drops: tuple[str, ...] = (), **tables: Any) -> type[FSM]:
    hints = {name: Table[str, row] for name, row in tables.items()}
    made: type[FSM] = type(FSM)("V", (FSM,), {"__annotations__": hints}, name="test.v", version=number, drops=drops)
    return made


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (Row, RowWithNote),
        (int, int | None),
        (Few, More),
        (tuple[Row, int], tuple[RowWithNote, int]),
        (Literal[1], Literal[1, 2]),
    ],
)
def test_a_type_may_widen_and_not_narrow(old: Any, new: Any) -> None:
    assert not why_not_after(version(2, rows=new), version(1, rows=old))
    assert "cannot read that of version 1" in why_not_after(version(2, rows=old), version(1, rows=new))


@pytest.mark.parametrize(
    ("old", "new"),
    [(int, str), (Row, RowThatNeedsMore), (RowWithNote, RowWithAnotherNote), (int, float), (tuple[int, int], int)],
)
def test_a_type_that_cannot_read_what_was_stored_is_refused_unless_the_table_is_dropped(old: Any, new: Any) -> None:
    assert "drops=('rows',)" in why_not_after(version(2, rows=new), version(1, rows=old))
    assert not why_not_after(version(2, ("rows",), rows=new), version(1, rows=old))


def test_removing_a_table_without_declaring_it_dropped_is_refused() -> None:
    assert "lacks the table seen of version 1" in why_not_after(version(2, sums=int), version(1, sums=int, seen=bool))
    assert not why_not_after(version(2, ("seen",), sums=int), version(1, sums=int, seen=bool))


def test_adding_a_field_with_a_default_keeps_the_bytes_and_the_shape() -> None:
    before, after = compile_codec(Row), compile_codec(RowWithNote)
    assert before.encode(Row(3)) == after.encode(RowWithNote(3)) == after.encode_accepted(RowWithNote(3))
    assert after.decode(before.encode(Row(3))) == RowWithNote(3)
    assert shape(Row) == shape(RowWithNote), "and both may run the same version"
    noted = RowWithNote(3, "", ("a",))
    assert after.decode(after.encode(noted)) == noted
    assert after.encode(noted) == after.encode_accepted(noted)


def test_a_value_that_only_compares_equal_to_its_default_round_trips() -> None:
    @dataclass(frozen=True, slots=True)
    class Doubtful:
        share: float = 0.0
        flag: bool | int = False

    codec = compile_codec(Doubtful)
    for value in (Doubtful(-0.0), Doubtful(0.0, 0)):
        assert repr(codec.decode(codec.encode(value))) == repr(value)


def test_a_shape_lists_fields_and_types_without_the_class_name() -> None:
    assert shape(Row) == shape(RenamedRow) == "(count: int)"
    assert shape(RowThatNeedsMore) != shape(Row)
    assert shape(int | None) != shape(int)
