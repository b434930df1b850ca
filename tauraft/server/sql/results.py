"""Fetches the result of a query from DuckDB, and packs its rows for the caller."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from tauraft.errors import Refused, TooLarge
from tauraft.limits import MAX_RESULT_BYTES
from tauraft.protocol.sql_values import pack_rows
from tauraft.server.sql.json_inputs import refuse_blobs_as_json

if TYPE_CHECKING:
    import duckdb

MAX_ROWS = 100_000
_CHUNK_ROWS = 500
_MAX_HINTS = 1_000
_ZONED = "TIMESTAMP WITH TIME ZONE"

Chunk = Sequence[Sequence[Any]]
_Heading = tuple[tuple[str, ...], tuple[str, ...]]  # the names and the types of the columns


def fetch(
    cursor: duckdb.DuckDBPyConnection, query: str, parameters: list[Any], unzoned: set[int]
) -> tuple[tuple[str, ...], tuple[str, ...], tuple[bytes, ...]]:
    """Run the query, and return the names and the types of its columns, and its rows in packed chunks.

    A query is described first, so that one with TIMESTAMPTZ columns need not run twice. ``unzoned`` has the hashes of
    recent queries without such columns, which skip that step. It is only a hint, because parameters can change the types.
    """
    import duckdb

    if cursor.extract_statements(query)[0].type != duckdb.StatementType.SELECT:
        return *_execute(cursor, query, parameters), _packed(_chunks(cursor))
    select = _without_semicolons(query)
    described = None if hash(query) in unzoned else _describe(cursor, select, parameters)
    refuse_blobs_as_json(cursor, select, parameters)
    if described is None or not _has_zones(described[1]):
        columns, types = _execute(cursor, query, parameters)
        if not _has_zones(types):
            if len(unzoned) >= _MAX_HINTS:
                unzoned.clear()
            unzoned.add(hash(query))
            return columns, types, _packed(_chunks(cursor))
        unzoned.discard(hash(query))
        described = _describe(cursor, select, parameters)
    return *described, _packed(_zoned_chunks(cursor, select, parameters, described[1]))


def _describe(cursor: duckdb.DuckDBPyConnection, select: str, parameters: list[Any]) -> _Heading:
    described = cursor.execute(f"DESCRIBE FROM ({select}\n)", parameters).fetchall()
    return tuple(column[0] for column in described), tuple(column[1] for column in described)


def _execute(cursor: duckdb.DuckDBPyConnection, query: str, parameters: list[Any]) -> _Heading:
    described = cursor.execute(query, parameters).description or ()
    return tuple(column[0] for column in described), tuple(str(column[1]) for column in described)


def _has_zones(types: Sequence[str]) -> bool:
    return any(_ZONED in kind for kind in types)


def _chunks(cursor: duckdb.DuckDBPyConnection) -> Iterator[Chunk]:
    while chunk := cursor.fetchmany(_CHUNK_ROWS):
        yield chunk


def _packed(chunks: Iterable[Chunk]) -> tuple[bytes, ...]:
    found, rows, size = [], 0, 0
    for chunk in chunks:
        try:
            packed = pack_rows(chunk, keeps_naive=True)
        except TypeError as error:
            raise Refused("sql", f"{error}; cast it to VARCHAR") from error
        found.append(packed)
        rows += len(chunk)
        size += len(packed)
        if rows > MAX_ROWS or size > MAX_RESULT_BYTES:
            raise TooLarge(
                f"the result has more than {MAX_ROWS} rows or {MAX_RESULT_BYTES >> 20} MiB; nothing is returned: "
                "add LIMIT, or aggregate in SQL",
                option="query",
            )
    return tuple(found)


def _zoned_chunks(
    cursor: duckdb.DuckDBPyConnection, select: str, parameters: list[Any], types: Sequence[str]
) -> Iterator[Chunk]:
    """Run a query whose result has TIMESTAMPTZ values, and yield its rows with those as datetimes in UTC.

    DuckDB would need pytz to return a TIMESTAMPTZ to Python, so each is cast to a TIMESTAMP in the session's zone, which
    is UTC. A struct may also hold a real TIMESTAMP, which must stay naive. To tell them apart, such a column is fetched
    a second time, with text in the place of each TIMESTAMPTZ.
    """
    names = [f"c{place}" for place in range(len(types))]
    zoned = [place for place, kind in enumerate(types) if _ZONED in kind]
    selected = names.copy()
    for place in zoned:
        selected[place] = f"CAST({names[place]} AS {types[place].replace(_ZONED, 'TIMESTAMP')})"
        is_nested = types[place] != _ZONED
        selected.append(f"CAST({names[place]} AS {types[place].replace(_ZONED, 'VARCHAR')})" if is_nested else "''")
    cursor.execute(f"SELECT {', '.join(selected)} FROM ({select}\n) AS q({', '.join(names)})", parameters)
    for chunk in _chunks(cursor):
        rows = [list(row[: len(types)]) for row in chunk]
        for row, fetched in zip(rows, chunk, strict=True):
            for place, twin in zip(zoned, fetched[len(types) :], strict=True):
                row[place] = _in_utc(row[place], twin)
        yield rows


def _in_utc(value: Any, twin: Any) -> Any:
    """Label each datetime in ``value`` as UTC if ``twin`` has text in its place."""
    if isinstance(value, datetime):
        return value.replace(tzinfo=UTC) if isinstance(twin, str) else value
    if isinstance(value, list | tuple):
        return tuple(map(_in_utc, value, twin))
    if isinstance(value, dict):
        return dict(map(_in_utc, value.items(), twin.items()))
    return value


def _without_semicolons(query: str) -> str:
    """Remove the semicolons around a single statement, so that it can be a subquery. Comments may follow them."""
    import duckdb

    text = bytearray(query.encode())
    for offset, _ in duckdb.tokenize(query):
        if text[offset : offset + 1] == b";":
            text[offset] = ord(" ")
    return text.decode()
