"""Every type that a plugin may send has a JSON form that reads back as the same value."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, Flag
from typing import Any, Literal
from uuid import UUID

import pytest

from tauraft.errors import InvalidArgument
from tauraft.fsm.codecs.codec import compile_codec
from tauraft.fsm.codecs.resolve import schema_of
from tauraft.http import Int32
from tauraft.http.json_forms import form_of


class Color(Enum):
    RED = "red"


class Access(Flag):
    READ = 1
    WRITE = 2


@dataclass(frozen=True)
class Parcel:
    data: bytes
    count: Int32 = 1

    def __post_init__(self) -> None:
        if self.count < 0:
            raise ValueError("count is negative")


@dataclass(frozen=True)
class Note:
    data: bytes | None = b"default"


TEXT = {"count": 1, "data": "é", "data_base64": "w6k="}
FORMS: list[tuple[Any, Any, Any]] = [
    (int, (1 << 63) - 1, "9223372036854775807"),
    (int, -1, "-1"),
    (float, 0.5, 0.5),
    (bool, True, True),
    (str | None, None, None),
    (Parcel, Parcel("é".encode()), TEXT),
    (Parcel, Parcel(b"\xff"), {"count": 1, "data": None, "data_base64": "/w=="}),
    (Note, Note(None), {"data": None, "data_base64": None}),
    (Note, Note(b""), {"data": "", "data_base64": ""}),
    (tuple[bytes, ...], (b"a",), ["YQ=="]),
    (tuple[str, int], ("a", 1), ["a", "1"]),
    (frozenset[str], frozenset("ba"), ["a", "b"]),
    (Mapping[str, int], {"a": 1}, {"a": "1"}),
    (Mapping[int, str], {1: "a"}, [["1", "a"]]),
    (datetime, datetime(2030, 1, 2, tzinfo=UTC), "2030-01-02T00:00:00+00:00"),
    (date, date(2030, 1, 2), "2030-01-02"),
    (time, time(13, 30), "13:30:00"),
    (timedelta, timedelta(seconds=1.5), 1.5),
    (Decimal, Decimal("1.50"), "1.50"),
    (UUID, UUID(int=1), "00000000-0000-0000-0000-000000000001"),
    (Color, Color.RED, "red"),
    (Access, Access.READ | Access.WRITE, "3"),
    (Literal["a", 1], 1, 1),
    (int | str, 1, {"type": "int", "value": "1"}),
    (int | str, "1", {"type": "str", "value": "1"}),
    (Parcel | Note | None, Parcel("é".encode()), {"type": "Parcel", "value": TEXT}),
    (Any, {"a": (1, "b", None)}, {"a": [1, "b", None]}),
]


@pytest.mark.parametrize(("hint", "value", "written"), FORMS)
def test_a_value_is_written_in_its_form_and_read_back(hint: Any, value: Any, written: Any) -> None:
    form = form_of(schema_of(hint))
    assert json.loads(json.dumps(form.write(value))) == written
    assert form.read(written, "x") == value


ODD = [
    None,
    True,
    -1,
    1 << 64,
    1e300,
    float("inf"),
    "",
    "NaN",
    "\ud800",
    "9" * 5_000,
    "0001-01-01T00:00:00+23:00",
    [],
    [[]],
]
ODD += [{}, {"type": [], "value": 1}, {"data": 1}, {"\ud800": 1}, {"data": "", "count": -1}]


@pytest.mark.parametrize("hint", list(dict.fromkeys(hint for hint, _, _ in FORMS)), ids=str)
def test_any_json_is_either_refused_or_can_be_sent_to_the_cluster(hint: Any) -> None:
    for found in ODD:
        try:
            value = form_of(schema_of(hint)).read(found, "x")
        except InvalidArgument as error:
            str(error).encode()
        else:
            compile_codec(hint).encode(value)


@pytest.mark.parametrize(
    ("found", "message"),
    [
        ({}, "x.data or data_base64 is required"),
        ({"data": "a", "data_base64": "Yg=="}, "x.data differs from data_base64"),
        ({"data_base64": "a b"}, "x.data_base64 must be base64"),
        ({"data": "", "cuont": 1}, "x.cuont is not a known field"),
        ({"data": "", "count": True}, "x.count must be an integer"),
        ({"data": "", "count": -1}, "count is negative"),
    ],
)
def test_an_error_names_the_field(found: Any, message: str) -> None:
    with pytest.raises(InvalidArgument, match=message):
        form_of(schema_of(Parcel)).read(found, "x")


def test_a_number_that_javascript_may_have_rounded_into_a_float_is_refused() -> None:
    with pytest.raises(InvalidArgument):
        form_of(schema_of(int)).read(1e18, "x")


def test_a_field_that_is_left_out_has_its_default() -> None:
    assert form_of(schema_of(Note)).read({}, "x") == Note(b"default")
