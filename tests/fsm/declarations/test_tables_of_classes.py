"""Tests that invalid table declarations of an FSM are rejected when the class is defined."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from enum import Enum, IntEnum
from typing import Any

import pytest

from tauraft.fsm import FSM, Table, Ticket


class Colour(Enum):
    RED = 1


class Rank(IntEnum):
    FIRST = 1


@dataclass(frozen=True, slots=True)
class Place:
    x: int


@dataclass(frozen=True, slots=True, order=True)
class Ordered:
    x: int
    rank: Rank


def with_keys(hint: Any) -> type[FSM]:
    made: type[FSM] = type(FSM)("Keyed", (FSM,), {"__annotations__": {"rows": Table[hint, int]}}, name="test.keyed")
    return made


@pytest.mark.parametrize("hint", [int | str, int | None, float, tuple[str, float], Colour, Place, Ticket[int]])
def test_unorderable_key_types_are_refused_when_the_class_is_defined(hint: Any) -> None:
    with pytest.raises(TypeError, match="no order"):
        with_keys(hint)


@pytest.mark.parametrize(
    "hint", [None, int, str, bytes, bool, datetime, Rank, Ordered, tuple[str, int], tuple[int, ...]]
)
def test_orderable_key_types_are_accepted(hint: Any) -> None:
    assert with_keys(hint).table_hints["rows"] == (hint, int)


@pytest.mark.parametrize("name", ["counter", "", ".counter", "acme.", "acme counter.x", "acme/counter"])
def test_a_state_machine_name_without_an_owner_prefix_is_refused(name: str) -> None:
    """Names without a dot are reserved for tauraft. The owner prefix also keeps plugins of different authors apart."""
    with pytest.raises(TypeError, match=r"starting with the owner, like 'acme\.counter'"):
        type(FSM)("Counter", (FSM,), {}, name=name)
