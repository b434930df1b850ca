"""Tests how keys and rows map to SQL columns: DuckDB must return each value unchanged, in a column of its type."""

from __future__ import annotations

import enum
import math
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Literal

import duckdb
import pytest

from tauraft.fsm import Ticket
from tauraft.fsm.codecs.resolve import schema_of
from tauraft.server.sql import columns
from tauraft.server.sql.columns import LARGE_BYTES, TableShape


class Colour(enum.Enum):
    RED = "red"
    BLUE = "blue"


@dataclass(frozen=True, slots=True)
class Inner:
    data: bytes
    ratio: float | None = None


@dataclass(frozen=True, slots=True)
class Row:
    Key: str  # SQL names are case-insensitive, so this collides with the key column
    inner: Inner
    many: tuple[Inner, ...]
    named: Mapping[str, bytes]
    ticket: Ticket[int]
    pair: tuple[int, str]
    colour: Colour
    either: int | str  # no single SQL type fits
    anything: Any
    mode: Literal["a", "b"]
    at: datetime | None


@dataclass(frozen=True, slots=True)
class Large:
    data: bytes
    other: bytes | None
    nested: tuple[Inner, ...]


@dataclass(frozen=True, slots=True)
class Empty:
    pass


@dataclass(frozen=True, slots=True)
class Cased:
    x: int
    X: int


def describe_table(table: str, key: Any, row: Any) -> TableShape:
    return columns.describe_table(table, schema_of(key), schema_of(row))


def rows_of(shape: TableShape, key: Any, row: Any) -> tuple[list[str], list[str], tuple[Any, ...]]:
    with duckdb.connect(":memory:") as connection:
        connection.execute("SET TimeZone = 'UTC'")
        connection.execute("CREATE TABLE s (view VARCHAR, key VARCHAR, value VARCHAR)")
        connection.execute(
            "INSERT INTO s VALUES (?, ?, ?)", [shape.view, shape.key_to_json(key), shape.row_to_json(row)]
        )
        casts = ", ".join(
            f'CAST("{name}" AS TIMESTAMP) AS "{name}"' if kind == "TIMESTAMPTZ" else f'"{name}"'
            for name, kind in shape.columns
        )
        found = connection.execute(f"SELECT {casts} FROM ({shape.select.format(source='s')})")
        names = [column[0] for column in found.description]
        row_found = found.fetchone()
        assert row_found is not None
        return names, [str(column[1]) for column in found.description], row_found


@pytest.mark.slow
@pytest.mark.parametrize(
    ("hint", "value", "kind"),
    [
        (int, -(1 << 63), "BIGINT"),
        (int, (1 << 63) - 1, "BIGINT"),
        (float, 0.1, "DOUBLE"),
        (float, math.inf, "DOUBLE"),
        (float, -1e308, "DOUBLE"),
        (bool, True, "BOOLEAN"),
        (str, 'a"b\\c\n\t\0é\u2028🦆', "VARCHAR"),
        (str, "", "VARCHAR"),
        (bytes, bytes(range(256)), "BLOB"),
        (bytes, b"plain 'text' \"quoted\"", "BLOB"),
        (bytes, rb"a\x41", "BLOB"),
        (bytes, b"", "BLOB"),
        (bytes, bytes(range(256)) * 100, "BLOB"),
        (bytes, b"text" * 10_000, "BLOB"),
        (bytes | None, bytes(LARGE_BYTES + 1), "BLOB"),
        (int | None, None, "BIGINT"),
        (tuple[int, ...], (1, 2), "BIGINT[]"),
        (tuple[bytes, ...], (b"\0", b"a"), "BLOB[]"),
        (tuple[bytes, ...], (), "BLOB[]"),
        (type(None), None, "VARCHAR"),
    ],
)
def test_a_value_gets_its_sql_type_and_round_trips(hint: Any, value: Any, kind: str) -> None:
    names, kinds, row = rows_of(describe_table("acme.thing/rows", str, hint), "k", value)
    assert names == ["key", "value"]
    assert kinds == ["VARCHAR", kind]
    assert row == ("k", list(value) if isinstance(value, tuple) else value)


def test_nan_round_trips() -> None:
    _, _, row = rows_of(describe_table("a/b", str, float), "k", math.nan)
    assert math.isnan(row[1])


def test_a_rows_fields_become_columns_and_keep_their_nesting() -> None:
    at = datetime(2026, 1, 27, 14, 3, 0, 5, tzinfo=UTC)
    value = Row(
        "x", Inner(b"\xff", 0.5), (Inner(b"a"),), {"k": b"\0"}, Ticket(1, 2, 3), (7, "seven"), Colour.BLUE, "text",
        {"deep": (1, b"b")}, "a", at,
    )  # fmt: skip
    names, kinds, row = rows_of(describe_table("acme.thing/rows", str, Row), "k", value)
    found = dict(zip(names, row, strict=True))
    assert found == {
        "key": "k",
        "value_Key": "x",
        "inner": {"data": b"\xff", "ratio": 0.5},
        "many": [{"data": b"a", "ratio": None}],
        "named": {"k": b"\0"},
        "ticket": {"session": 1, "sequence": 2, "revision": 3},
        "pair": {"_0": 7, "_1": "seven"},
        "colour": "blue",
        "either": '"text"',
        "anything": '{"deep":[1,"b"]}',
        "mode": "a",
        "at": at.replace(tzinfo=None),
    }
    assert dict(zip(names, kinds, strict=True))["either"] == "JSON"


def test_large_bytes_round_trip_with_little_encoding_overhead() -> None:
    data = bytes(range(256)) * 1_000
    value = Large(data, None, (Inner(data),))
    shape = describe_table("acme.thing/rows", str, Large)
    assert rows_of(shape, "k", value)[2] == ("k", data, None, [{"data": data, "ratio": None}])
    assert len(shape.row_to_json(Large(data, data, ()))) < 1.4 * 2 * len(data)


def test_a_tuple_key_gets_one_column_per_element() -> None:
    names, kinds, row = rows_of(describe_table("a.b/c", tuple[str, int], int), ("x", -1), 5)
    assert (names, kinds, row) == (["key_0", "key_1", "value"], ["VARCHAR", "BIGINT", "BIGINT"], ("x", -1, 5))


def test_a_row_without_fields_has_only_the_key_column() -> None:
    names, _, row = rows_of(describe_table("a/b", int, Empty), 3, Empty())
    assert (names, row) == (["key"], (3,))


def test_fields_that_differ_in_case_alone_are_one_json_column() -> None:
    """As a STRUCT, such fields would make every query fail, including queries of other tables."""
    names, kinds, row = rows_of(describe_table("a/b", int, Cased), 3, Cased(1, 2))
    assert (names, kinds, row) == (["key", "value"], ["BIGINT", "JSON"], (3, '{"x":1,"X":2}'))
    _, _, row = rows_of(describe_table("a/b", int, tuple[Cased, ...]), 3, (Cased(1, 2),))
    assert row == (3, ['{"x":1,"X":2}'])
