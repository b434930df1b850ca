"""Decoding a batch gives exactly what decoding each of its values gives, errors included."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

import msgpack
import pytest

from tauraft.fsm.codecs.batch_codec import batch_decoder
from tauraft.fsm.codecs.codec import CodecError, codec_of
from tauraft.fsm.codecs.resolve import schema_of
from tauraft.fsm.declarations.flaws import flaws_of
from tauraft.fsm.tables import row_hash, rows_hash
from tests.fsm.codecs.generated_types import Case, Generator, canonical

pytestmark = pytest.mark.untimed


@dataclass(frozen=True, slots=True)
class Item:
    name: str
    count: int
    weight: float = 0
    owner: int | None = None
    is_new: bool = True


@dataclass(frozen=True)
class ByKeyword:
    name: str
    count: int = field(kw_only=True, default=1)


def assert_same(hint: Any, values: list[Any]) -> None:
    codec = codec_of(schema_of(hint), freezes=True)
    encoded = list(map(codec.encode, values))
    decoded = batch_decoder(codec.schema, freezes=True)(encoded)
    assert list(map(canonical, decoded)) == [canonical(codec.decode(data)) for data in encoded], hint


@pytest.mark.slow
def test_generated_types_are_decoded_as_by_their_own_codec() -> None:
    generator, tried = Generator(4_001), 0
    for case in [Case(generator) for _ in range(150)]:
        try:
            fsm = case.define()
        except TypeError:
            continue
        if case.place != "message" and not flaws_of(fsm):
            assert_same(case.type.hint, case.draw_values())
            tried += 1
    assert tried > 40


@pytest.mark.parametrize(
    "values",
    [
        [Item("a", 1)],
        [Item("a", 1), Item("b", 1, 1.0), Item("c", 0, 0.0, 1), Item("d", 1, is_new=False)],
        [Item("a", 1, 2.0, 3, False)] * 2,
        [ByKeyword("a"), ByKeyword("b", count=2)],
    ],
)
def test_omitted_fields_get_their_defaults(values: list[Any]) -> None:
    assert_same(type(values[0]), values)


def test_equal_numbers_of_different_types_stay_different() -> None:
    assert_same(tuple[int, bool, float, int | bool], [(1, True, 1.0, True), (1, True, 1.0, 1)])


def test_equal_strings_and_ints_are_stored_once() -> None:
    encoded = [msgpack.packb(["a name", 1_000, 0.0, 1_000])] * 2
    one, other = batch_decoder(schema_of(Item))(encoded)
    assert one.name is other.name and one.count is other.owner


@pytest.mark.parametrize(
    "data",
    [
        *map(msgpack.packb, [["a"], ["a", 1, 0.0, None, True, 0], "ab", {"a": 1, "b": 2}, [b"a", 1], ["a", True]]),
        *map(msgpack.packb, [["a", 1 << 63], ["a", 1, 0.0, 1 << 63], ["a", msgpack.ExtType(1, b"x")]]),
        msgpack.packb(["a", 1]) + b"\0",
        msgpack.packb(["a", 1])[:-1],
        b"",
    ],
)
def test_an_invalid_value_raises_the_error_of_its_codec(data: bytes) -> None:
    codec = codec_of(schema_of(Item))
    with pytest.raises(CodecError) as alone:
        codec.decode(data)
    with pytest.raises(CodecError) as in_batch:
        batch_decoder(codec.schema)([codec.encode(Item("valid", 1)), data])
    assert str(in_batch.value) == str(alone.value)


def test_the_hash_of_a_batch_is_the_sum_of_the_hashes_of_its_rows() -> None:
    keys, rows = [b"", b"a", b"b", b"long" * 100], [b"x", b"", b"y" * 1_000, b"z"]
    assert rows_hash("acme/täble", keys, rows) == sum(map(row_hash, ["acme/täble"] * 4, keys, rows))
