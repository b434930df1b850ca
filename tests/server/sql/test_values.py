"""Tests that queries get right results for time zones, for bytes in ``history``, and for JSON operators on bytes."""

from __future__ import annotations

import json
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import duckdb
import pytest
import trio
from hypothesis import given, settings, strategies as st

from tauraft.errors import Refused
from tauraft.fsm.codecs.resolve import schema_of
from tauraft.server.sql import columns
from tauraft.server.sql.columns import LARGE_BYTES, any_to_json, describe_table
from tauraft.server.sql.database import Question
from tauraft.server.sql.json_text import MACROS, searchable
from tauraft_primitives.kv.messages import Put
from tests.server.sql.recorded_machine import Desk, desk_at

pytestmark = pytest.mark.slow

VALUES = {
    "plain": b'{"status": "failed", "tags": ["a"]}',
    "accent": '{"status": "failed", "user": "Zoë O\'Neil"}'.encode(),
    "lines": b'{\r\n\t"status": "failed"\n}',
    "backslash": rb'{"status": "failed", "path": "C:\\x41"}',
    "large": json.dumps({"status": "failed", "user": "Zoë" * LARGE_BYTES}, ensure_ascii=False).encode(),
}
MOMENT = datetime(2026, 1, 5, 13, tzinfo=UTC)
IN_BERLIN = datetime(2026, 1, 5, 14)


@pytest.fixture(scope="module")
def desk(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Desk]:
    with desk_at(tmp_path_factory.mktemp("history")) as desk:
        session = desk.replica.open()
        for key, value in VALUES.items():
            session.run(Put(key, value))
        yield desk


# ---- time zones ----


@pytest.mark.parametrize(
    ("expression", "expected"),
    [
        ("zoned", MOMENT),
        ("berlin", IN_BERLIN),
        ("berlin AT TIME ZONE 'Europe/Berlin'", MOMENT),
        ("[zoned, NULL]", [MOMENT, None]),
        ("[berlin]", [IN_BERLIN]),
        ("[{'a': zoned, 'b': berlin}, NULL]", [{"a": MOMENT, "b": IN_BERLIN}, None]),
        ("MAP {zoned: berlin}", {MOMENT: IN_BERLIN}),
        ("array_value(zoned)", [MOMENT]),
        ("CAST(zoned AS UNION(a TIMESTAMPTZ, b TIMESTAMP))", MOMENT),
        ("CAST(berlin AS UNION(a TIMESTAMPTZ, b TIMESTAMP))", IN_BERLIN),
        ("CAST(NULL AS TIMESTAMPTZ)", None),
    ],
)
def test_only_a_time_with_a_zone_is_labelled_as_utc(desk: Desk, expression: str, expected: Any) -> None:
    times = "SELECT $1 AS zoned, zoned AT TIME ZONE 'Europe/Berlin' AS berlin"
    assert desk.ask(f"SELECT {expression}, 1 FROM ({times})", MOMENT) == [(expected, 1)]


def test_a_results_types_say_which_times_have_a_zone(desk: Desk) -> None:
    result = trio.run(desk.recorder.ask, Question("SELECT now() AS at, at AT TIME ZONE 'UTC' AS local"), 30.0)
    assert (result.columns, result.types) == (("at", "local"), ("TIMESTAMP WITH TIME ZONE", "TIMESTAMP"))


# ---- bytes in the history ----


def shown(stored: str) -> Any:
    """Return the ``value`` of ``history`` for a row's stored JSON."""
    with duckdb.connect() as connection:
        connection.execute(MACROS)
        ((text,),) = connection.execute(f"SELECT {searchable('new')} FROM (SELECT ? AS new)", [stored]).fetchall()
    return json.loads(text)


@pytest.mark.parametrize(
    ("condition", "keys"),
    [
        ("""(value ->> 'value') LIKE '%"status": "failed"%'""", sorted(VALUES)),
        ("(value ->> 'value') LIKE '%O''Neil%'", ["accent"]),
        ("(value ->> 'value') LIKE '%\"failed\"\n}'", ["lines"]),
        ("text_of(value ->> 'value') LIKE '%Zoë%'", ["accent", "large"]),
        ("(text_of(value ->> 'value') ->> 'path') = 'C:\\x41'", ["backslash"]),
    ],
)
def test_a_search_of_the_history_finds_values_that_need_escapes(desk: Desk, condition: str, keys: list[str]) -> None:
    assert desk.ask(f"SELECT key FROM history WHERE {condition} ORDER BY key") == [(key,) for key in keys]


def test_a_cast_to_blob_restores_the_bytes_in_the_history(desk: Desk) -> None:
    assert dict(desk.ask("SELECT key, CAST(value ->> 'value' AS BLOB) FROM history")) == VALUES


def test_bytes_in_the_forms_of_earlier_releases_are_readable() -> None:
    stored = r'{"small":"\\x5a\\x6f\\xc3\\xab\\x0a","deep":[{"a":"\\x61\\x5c"}],"large":"\\b64:Wm/Dqwo="}'
    assert shown(stored) == {"small": "Zo\\xC3\\xAB\n", "deep": [{"a": r"a\x5C"}], "large": "Zo\\xC3\\xAB\n"}


@pytest.mark.parametrize("value", [b"\xff", b"\0"])
def test_a_large_binary_value_stays_in_base64(value: bytes) -> None:
    stored = describe_table("a/b", schema_of(str), schema_of(bytes)).row_to_json(value * (LARGE_BYTES + 1))
    assert shown(stored) == json.loads(stored)
    assert shown(stored).startswith(r"\b64:")


@pytest.mark.parametrize(
    "row", [r"\x41", r"\xc3\xab", r'say "\x41\x0a', r"\x41\x0a!", r"\b64:A", "\\", {r"\x41\x0a": r"\server"}]
)
def test_text_that_resembles_bytes_is_shown_unchanged(row: Any) -> None:
    assert shown(any_to_json(row)) == row


@settings(max_examples=25, deadline=None, derandomize=True)
@given(st.lists(st.tuples(st.text('\\"x0a:ë\n', max_size=7), st.binary() | st.text().map(str.encode)), min_size=10))
def test_any_bytes_survive_beside_any_text(pairs: list[tuple[str, bytes]]) -> None:
    found = shown(any_to_json(pairs))
    assert [(text, data.encode("ascii").decode("unicode_escape").encode("latin-1")) for text, data in found] == pairs


def test_text_of_is_null_for_bytes_that_are_not_text(desk: Desk) -> None:
    query = r"SELECT text_of(?), text_of('\xFF'), text_of('\b64:/w=='), text_of(?)"
    assert desk.ask(query, b"\xff", "ë".encode()) == [(None, None, None, "ë")]


@pytest.mark.parametrize(
    ("hint", "key", "text"),
    [
        (str, "Zoë\n", r'"Zoë\n"'),
        (bytes, b"plain", '"plain"'),
        (bytes, "Zë\n".encode(), r'"\\x5a\\xc3\\xab\\x0a"'),
        (tuple[str, bytes], ("ë", b"a\\"), r'{"_0":"ë","_1":"\\x61\\x5c"}'),
    ],
)
def test_the_json_text_of_keys_never_changes(hint: Any, key: Any, text: str) -> None:
    """``as_of`` matches the keys in old history files with the present ones by this text."""
    assert describe_table("a/b", schema_of(hint), schema_of(int)).key_to_json(key) == text


def test_the_history_shows_a_key_that_resembles_bytes_as_it_is(tmp_path: Path) -> None:
    with desk_at(tmp_path) as desk:
        desk.replica.open().run(Put(r"\x41\x0a", b""))
        assert desk.ask("SELECT key FROM history") == [(r"\x41\x0a",)]


# ---- JSON operators on bytes ----

JSON_QUERIES = [
    "SELECT {} ->> 'status' FROM kv",
    "SELECT {} -> 'status' FROM kv",
    "SELECT {} -> 'tags' ->> 0 FROM kv",
    "SELECT count(*) FROM kv WHERE key = 'plain' AND ({} ->> 'status') = 'failed';",
    "SELECT {0} ->> 'status', count(*) FROM kv GROUP BY {0} ->> 'status'",
    "SELECT max({}) ->> 'status' FROM kv",
    "SELECT JSON_EXTRACT({}, 'status') FROM kv",
    "SELECT json_extract_string({}, 'status'), now() FROM kv",
    "SELECT json_valid({}) FROM kv",
    "SELECT json({}) FROM kv",
    """SELECT from_json({}, '{{"status": "VARCHAR"}}') FROM kv""",
    "SELECT {}::JSON FROM kv",
    "SELECT TRY_CAST({} AS json) FROM kv",
    "SELECT part.key FROM kv, json_each({}) AS part",
    "WITH renamed AS (SELECT {} AS body FROM kv) SELECT (SELECT body ->> 'status') FROM renamed",
    "SELECT body.json_keys() FROM (SELECT {} AS body FROM kv)",
    "SELECT q.body.json_extract('status') FROM (SELECT {} AS body FROM kv) AS q",
    "SELECT list_transform([{}], lambda one: one ->> 'status') FROM kv",
    "SELECT list_transform([1], lambda one: one + 1), {} -> 'status' FROM kv",
    "SELECT [one -> 'status' FOR one IN [{}]] FROM kv",
    "SELECT 1 UNION ALL SELECT 2 FROM kv WHERE json_exists({}, 'status') ORDER BY 1 LIMIT 3",
]


@pytest.mark.parametrize("query", JSON_QUERIES)
def test_reading_a_blob_as_json_is_refused_with_the_remedy(desk: Desk, query: str) -> None:
    with pytest.raises(Refused, match=r"got a BLOB; decode it first, as in decode\(value\)"):
        desk.ask(query.format("value"))


@pytest.mark.parametrize("query", JSON_QUERIES)
def test_reading_a_decoded_blob_as_json_is_accepted(desk: Desk, query: str) -> None:
    assert any(row[0] for row in desk.ask(query.format("decode(value)")))


def test_a_blob_is_refused_as_json_with_parameters_and_in_the_past(desk: Desk) -> None:
    ((revision,),) = desk.ask("SELECT max(revision) FROM history")
    query = "SELECT {} ->> ? FROM kv WHERE key = ?"
    assert desk.ask(query.format("decode(value)"), "user", "accent", as_of=revision) == [("Zoë O'Neil",)]
    with pytest.raises(Refused, match="got a BLOB"):
        desk.ask(query.format("value"), "user", "accent", as_of=revision)


def test_a_blob_may_be_written_to_json(desk: Desk) -> None:
    assert desk.ask("SELECT json_object('a', $1), json_array($1), to_json($1)", b"b") == [('{"a":"b"}', '["b"]', '"b"')]


def test_a_long_chain_of_json_functions_is_checked_quickly(desk: Desk) -> None:
    assert desk.ask(f"SELECT {'json_extract(' * 30}decode(value){', 0)' * 30} FROM kv LIMIT 1") == [(None,)]


def test_a_field_is_written_as_the_history_shows_what_earlier_releases_wrote():
    values = [
        bytes(range(256)),
        bytes(range(128)),
        "€😀".encode(),
        "Zoë".encode(),
        *(bytes([byte]) * 2 for byte in range(256)),
    ]
    with duckdb.connect() as connection:
        connection.execute(MACROS)
        for to_json in (columns.bytes_to_json, columns._field_to_json):
            query = f"SELECT {searchable('new')} FROM (SELECT unnest(?) AS new)"
            shown = connection.execute(query, [list(map(to_json, values))]).fetchall()
            assert shown == [(columns._field_to_json(value),) for value in values]
