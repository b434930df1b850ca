"""Tests when a table may keep a row with a nested tuple as it is, instead of decoding a copy."""

from dataclasses import dataclass

import pytest

from tauraft.fsm import FSM, Table
from tauraft.fsm.legacy import at_level


@dataclass(frozen=True)
class Inner:
    names: tuple[str, ...]


@dataclass(frozen=True)
class Outer:
    inner: Inner


class Nested(FSM, name="test.nested"):
    rows: Table[int, Outer]


@pytest.mark.parametrize(("names", "level", "is_kept"), [(("a",), 4, True), (["a"], 4, False), (("a",), 3, False)])
def test_a_row_is_kept_only_with_a_real_tuple_and_from_level_4_on(names, level, is_kept):
    with at_level(level):
        assert Nested().rows.row_codec.is_exact_for(Outer(Inner(names))) == is_kept
