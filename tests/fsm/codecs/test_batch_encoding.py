"""Writing and hashing many rows together gives exactly what handling each of them gives, errors included."""

from __future__ import annotations

import gc
from dataclasses import dataclass
from typing import Any, Literal

import pytest

from tauraft.errors import TooLarge
from tauraft.fsm.codecs.batch_encoding import encode_plain
from tauraft.fsm.codecs.codec import codec_of
from tauraft.fsm.codecs.resolve import schema_of
from tauraft.fsm.tables import MANY_ROWS, MODULUS, PROGRESS_ROWS, row_hash
from tauraft.fsm.tables.sizes import row_size
from tauraft.limits import MAX_KEY_BYTES, MAX_ROW_BYTES
from tests.fsm.codecs.generated_types import Case, Generator
from tests.fsm.sample_tables import all_rows, make, write

pytestmark = pytest.mark.untimed


@dataclass(frozen=True, slots=True)
class Item:
    state: Literal["new", "old"]
    count: int | None
    flag: int | bool = 0
    notes: tuple[tuple[str, int], ...] = ()


@dataclass(frozen=True, slots=True)
class Weight:
    grams: float = 0.0


@dataclass(frozen=True, slots=True)
class Count:
    number: int = 0


NOTES = (("a", 1), ("b", 2), ("c", 3))


@pytest.mark.parametrize(
    "values",
    [
        [Item("new", 1), Item("old", None)],
        [Item("new", 1), Item("new", 1, 1), Item("new", 1, 0, NOTES)],
        [Item("new", 1, 0), Item("new", 1, False)],
        [Item("new", 1, False)],
        [Item("new", 1, 0, NOTES)],
        [Weight(0.0), Weight(-0.0)],
        [Count(), Count()],
    ],
)
def test_trailing_defaults_are_left_out_as_by_the_codec(values: list[Any]) -> None:
    codec = codec_of(schema_of(type(values[0])))
    assert list(encode_plain(codec.schema, values) or ()) == list(map(codec.encode, values))


@pytest.mark.slow
def test_generated_types_are_encoded_as_by_their_own_codec_or_not_at_all() -> None:
    generator, tried = Generator(4_002), 0
    for case in [Case(generator) for _ in range(250)]:
        try:
            codec = codec_of(schema_of(case.type.hint), freezes=True)
        except TypeError:
            continue
        values = [case.type.draw() for _ in range(4)]
        for batch in (values, values[:1]):
            encoded = encode_plain(codec.schema, batch)
            if encoded is not None:
                assert list(encoded) == list(map(codec.encode, batch)), case.type.hint
                tried += 1
    assert tried > 40


@pytest.mark.parametrize("last", [Item("old", 1), Item("old", 1, 2, NOTES), Item("old", 1, 2, [("a", 1)])])  # type: ignore[arg-type]
def test_an_update_has_the_effect_of_assigning_each_row(last: Item) -> None:
    rows = {("a", -number): Item("new", number) for number in range(PROGRESS_ROWS + 2 * MANY_ROWS)} | {("b", 0): last}
    (together, one), (singly, other) = make(tuple[str, int], Item), make(tuple[str, int], Item)
    for tables, table, pairs in ((together, one, rows), (singly, other, rows.items())):
        tables.begin()
        table.update(pairs)
    assert together.commit() == singly.commit()
    assert list(one.items()) == list(other.items())
    assert together.size_bound == singly.size_bound
    assert not any(map(gc.is_tracked, one.values()))

    encoded = [(one.key_codec.encode(key), one.row_codec.encode(row)) for key, row in rows.items()]
    assert together.digest() == sum(row_hash(one.name, *pair) for pair in encoded) % MODULUS
    assert together.size_bytes() == sum(row_size(*pair, False) for pair in encoded)


@pytest.mark.parametrize(
    ("key", "row", "error"),
    [
        (1, (1, b""), TypeError),
        ("\ud800", (1, b""), TypeError),
        ("k", (True, b""), TypeError),
        ("k", (1 << 63, b""), TypeError),
        ("k", (-(1 << 63) - 1, b""), TypeError),
        ("k", (1,), TypeError),
        ("k", [1, b""], TypeError),
        pytest.param("k" * MAX_KEY_BYTES, (1, b""), TooLarge, id="large key"),
        pytest.param("k", (1, bytes(MAX_ROW_BYTES)), TooLarge, id="large row"),
    ],
)
def test_an_update_refuses_what_an_assignment_refuses(key: Any, row: Any, error: type[Exception]) -> None:
    tables, table = make(str, tuple[int, bytes])
    with pytest.raises(error):
        write(tables, table, {str(number): (number, b"") for number in range(MANY_ROWS)} | {key: row})


def test_only_a_command_of_the_owner_may_update_a_table() -> None:
    tables, table = make(int, int)
    rows = dict.fromkeys(range(MANY_ROWS), 1)
    with pytest.raises(RuntimeError, match="only be changed by a command"):
        table.update(rows)
    tables.writer = "other"
    with pytest.raises(RuntimeError, match="must not change them"):
        write(tables, table, rows)


@pytest.mark.parametrize("earlier", [-1, 5], ids=["new keys", "one known key"])
def test_an_update_is_hidden_from_an_open_view_and_can_be_rolled_back(earlier: int) -> None:
    tables, table = make(int, int)
    write(tables, table, {earlier: 0})
    view = tables.freeze()
    tables.begin()
    table.update(dict.fromkeys(range(MANY_ROWS), 1))
    assert all_rows(view, 10) == [(table.name, earlier, 0)]
    tables.rollback()
    assert dict(table) == {earlier: 0}
