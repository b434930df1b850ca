"""Fetches the result of a query from DuckDB, and packs its rows for the caller."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from tauraft.errors import Refused, TooLarge
from tauraft.limits import MAX_RESULT_BYTES
from tauraft.protocol.sql_values import pack_rows
from tauraft.server.sql.columns import identifier

if TYPE_CHECKING:
    import duckdb

MAX_ROWS = 100_000
_CHUNK_ROWS = 500


def fetch(
    cursor: duckdb.DuckDBPyConnection, query: str, parameters: list[Any]
) -> tuple[tuple[str, ...], tuple[str, ...], tuple[bytes, ...]]:
    """Run the query, and return the names and the types of its columns, and its rows in packed chunks."""
    cursor.execute(_with_zoneless_times(cursor, query, parameters), parameters)
    described = cursor.description or ()
    columns, types = tuple(column[0] for column in described), tuple(str(column[1]) for column in described)
    chunks, rows, size = [], 0, 0
    while chunk := cursor.fetchmany(_CHUNK_ROWS):
        try:
            packed = pack_rows(chunk)
        except TypeError as error:
            raise Refused("sql", f"{error}; cast it to VARCHAR") from error
        chunks.append(packed)
        rows += len(chunk)
        size += len(packed)
        if rows > MAX_ROWS or size > MAX_RESULT_BYTES:
            raise TooLarge(
                f"the result has more than {MAX_ROWS} rows or {MAX_RESULT_BYTES >> 20} MiB; nothing is returned: "
                "add LIMIT, or aggregate in SQL",
                option="query",
            )
    return columns, types, tuple(chunks)


def _with_zoneless_times(cursor: duckdb.DuckDBPyConnection, query: str, parameters: list[Any]) -> str:
    """Rewrite the query so that it returns TIMESTAMP instead of TIMESTAMPTZ columns.

    DuckDB would need pytz to return a TIMESTAMPTZ to Python. No information is lost, because the session's time zone is
    UTC.
    """
    import duckdb

    zoned = "TIMESTAMP WITH TIME ZONE"
    if cursor.extract_statements(query)[0].type != duckdb.StatementType.SELECT:  # `is` fails before DuckDB 2.0
        return query
    inner = _without_semicolons(query)
    described = cursor.execute(f"DESCRIBE FROM ({inner}\n)", parameters).fetchall()
    if not any(zoned in kind for _, kind, *_ in described):
        return query
    casts = ", ".join(
        f"CAST(c{place} AS {kind.replace(zoned, 'TIMESTAMP')}) AS {identifier(name)}"
        if zoned in kind
        else f"c{place} AS {identifier(name)}"
        for place, (name, kind, *_) in enumerate(described)
    )
    names = ", ".join(f"c{place}" for place in range(len(described)))
    return f"SELECT {casts} FROM ({inner}\n) AS q({names})"


def _without_semicolons(query: str) -> str:
    """Remove the semicolons around a single statement, so that it can be a subquery. Comments may follow them."""
    import duckdb

    text = bytearray(query.encode())
    for offset, _ in duckdb.tokenize(query):
        if text[offset : offset + 1] == b";":
            text[offset] = ord(" ")
    return text.decode()
