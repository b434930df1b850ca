"""Tests which types and values the codec encodes, and which it rejects."""

from __future__ import annotations

import types
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from enum import Enum
from typing import Any, Literal

import msgpack
import pytest
from hypothesis import given, strategies as st

from tauraft.errors import InvalidCommand
from tauraft.fsm import FSM, Table
from tauraft.fsm.codecs.codec import CodecError, compile_codec, limit_elements, message_codec, names_of
from tauraft.limits import MAX_DEPTH
from tauraft.server.state_machine.registry import Registry

pytestmark = pytest.mark.untimed


def test_an_int_is_packed_as_a_float_in_a_union_without_int() -> None:
    codec = compile_codec(float | None)
    packed = codec.pack(60)
    assert (packed, type(packed)) == (60.0, float)
    assert codec.pack(None) is None
    with pytest.raises(TypeError):
        codec.pack(True)
    assert type(compile_codec(float | int).pack(60)) is int


class Colour(Enum):
    RED = "red"


@dataclass(frozen=True, slots=True)
class Inner:
    name: str
    share: float


@dataclass(frozen=True, slots=True)
class Outer:
    number: int
    flag: bool | None
    words: tuple[str, ...]
    inner: Inner | None
    colour: Colour
    at: datetime
    kind: Literal["a", "b"]
    pairs: tuple[tuple[int, bytes], ...]
    names: Mapping[str, float]


OUTER = Outer(
    -5, None, ("x", "y"), Inner("i", 3), Colour.RED, datetime(2026, 1, 2, tzinfo=UTC), "b", ((1, b"z"),), {"b": 1, "a": 2.5}
)  # fmt: skip


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (int, -1),
        (str | None, None),
        (float, 2),
        (float | None, 2),
        (tuple[str, int], ("a", 1)),
        (tuple[str, float], ("a", 1)),
        (Outer, OUTER),
        (tuple[Outer, ...], (OUTER, OUTER)),
        (Outer | None, OUTER),
        (Any, ("a", {"n": 1})),
    ],
)
def test_encode_accepted_gives_the_same_bytes_as_encode(hint: Any, value: Any) -> None:
    """Digests are computed from these bytes, so a replica that encoded differently would be considered corrupt."""
    codec = compile_codec(hint)
    assert codec.encode_accepted(value) == codec.encode(value)


@pytest.mark.parametrize("codec_of", [compile_codec, message_codec])
def test_a_keyword_only_dataclass_round_trips(codec_of: Any) -> None:
    codec = codec_of(Named)
    assert codec.decode(codec.encode(Named(width=3, height=4))) == Named(width=3, height=4)


@dataclass(frozen=True, slots=True, kw_only=True)
class Named:
    width: int = 0
    height: int


@dataclass(frozen=True, slots=True)
class Reckoned:
    number: int
    double: int = field(init=False, default=0)


class Corner(Enum):
    TOP_LEFT = (0, 0)


@pytest.mark.parametrize("hint", [Reckoned, Corner])
def test_a_type_that_cannot_be_rebuilt_from_its_bytes_is_refused(hint: Any) -> None:
    """Such a type must be rejected at once. Otherwise the failure would only show when a replica reads a snapshot."""
    with pytest.raises(TypeError):
        compile_codec(hint)


@dataclass(frozen=True, slots=True)
class Basket:
    fruits: list[str]


@pytest.mark.parametrize("row", [Basket, tuple[Basket, ...], dict[str, int], Mapping[str, list[int]], Basket | None])
def test_a_mutable_row_type_is_refused_when_the_class_is_defined(row: Any) -> None:
    with pytest.raises(TypeError, match="could change after it was stored"):
        types.new_class(
            "Shop", (FSM,), {"name": "acme.shop"}, lambda body: body.update(__annotations__={"rows": Table[str, row]})
        )


PLAIN = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(1 << 63), (1 << 64) - 1)
    | st.floats()
    | st.text()
    | st.binary(max_size=300),
    lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner),
    max_leaves=50,
)


def values_in(plain: Any) -> int:
    if isinstance(plain, dict):
        return 1 + sum(1 + values_in(item) for item in plain.values())
    return 1 + sum(map(values_in, plain)) if isinstance(plain, list) else 1


@pytest.mark.slow
@given(PLAIN)
def test_limit_elements_counts_values_exactly(plain: Any) -> None:
    data, count = msgpack.packb(plain), values_in(plain)
    limit_elements(data, count)
    if count > 1:
        with pytest.raises(CodecError, match="more than"):
            limit_elements(data, count - 1)


@given(st.binary())
def test_limit_elements_raises_only_codec_error_on_arbitrary_bytes(data: bytes) -> None:
    with suppress(CodecError):
        limit_elements(data, 3)


def test_a_message_of_millions_of_empty_containers_is_refused() -> None:
    for empty in (b"\x80", b"\x90"):
        with pytest.raises(InvalidCommand, match="values in one message"):
            Registry().decode(b"\x93\xa1a\xa1b\xdd" + (5_000_000).to_bytes(4, "big") + empty * 5_000_000)


def test_encoding_and_decoding_enforce_the_same_depth_limit() -> None:
    codec, deep = compile_codec(Any), ()
    for _ in range(MAX_DEPTH):
        deep = (deep,)  # type: ignore[assignment]
    with pytest.raises(TypeError, match="levels"):
        codec.encode(deep)
    with pytest.raises(CodecError, match="levels"):
        codec.decode(msgpack.packb({"a": deep}))
    assert codec.decode(codec.encode(deep[0])) == deep[0]  # type: ignore[misc]


def test_names_of_returns_the_state_machine_and_tag_of_a_message() -> None:
    for fsm in ("a", "f" * 40, "f" * 300):
        assert names_of(msgpack.packb([fsm, "Tag", {"field": 1}])) == (fsm, "Tag")


@given(st.binary())
def test_names_of_raises_only_codec_error_on_arbitrary_bytes(data: bytes) -> None:
    with suppress(CodecError):
        names_of(data)


@dataclass(frozen=True, slots=True)
class Old:
    name: str
    size: int = 1


@dataclass(frozen=True, slots=True)
class New:
    """The record as a later release defines it, with additional fields."""

    name: str
    size: int = 1
    share: float = 0
    words: tuple[str, ...] = ()
    inner: Inner = Inner("", 0)
    note: str | None = None


@pytest.mark.parametrize("codec_of", [compile_codec, message_codec])
def test_a_field_with_its_default_is_omitted_so_older_members_can_decode(codec_of: Any) -> None:
    old, new = codec_of(Old), codec_of(New)
    assert old.decode(new.encode(New("a", 5))) == Old("a", 5)
    assert new.encode(New("a", 5)) == old.encode(Old("a", 5))
    assert new.encode(New("a")) == old.encode(Old("a"))
    assert new.decode(old.encode(Old("a", 5))) == New("a", 5)
    with pytest.raises(CodecError):
        old.decode(new.encode(New("a", note="used")))


def test_an_omitted_field_gets_its_default_converted_to_the_fields_type() -> None:
    found = message_codec(New).decode(message_codec(Old).encode(Old("a")))
    assert repr(found.share) == "0.0" and repr(found.inner.share) == "0.0"


@dataclass(frozen=True, slots=True)
class Strict:
    number: int | bool | float = 1
    share: float = 0.0
    anything: Any = 1
    entries: dict[str, Any] = field(default_factory=dict)


@pytest.mark.parametrize(
    "value", [Strict(True), Strict(1.0), Strict(1, -0.0), Strict(1, 0, True), Strict(1, 0, 1, {"a": 0})]
)
@pytest.mark.parametrize("codec_of", [compile_codec, message_codec])
def test_a_value_that_only_compares_equal_to_the_default_is_encoded(codec_of: Any, value: Strict) -> None:
    codec = codec_of(Strict)
    assert repr(codec.decode(codec.encode(value))) == repr(codec.unpack(codec.pack(value)))
    assert repr(codec.decode(codec.encode(value)).number) == repr(value.number)
    assert len(codec.encode(value)) > len(codec.encode(Strict()))


def test_a_mutable_default_is_not_shared_between_decoded_messages() -> None:
    codec = message_codec(Strict)
    codec.decode(codec.encode(Strict())).entries["a"] = 1
    assert codec.decode(codec.encode(Strict())).entries == {}
