"""The HTTP route that runs an SQL query, and the JSON form of its result. ``Delegate.sql`` decides who may use it."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from decimal import Decimal
from typing import Any, Final

from tauraft.http.api.calls import HttpCall
from tauraft.http.api.endpoints import Endpoint
from tauraft.http.json_forms import REVISION_OR_TIME, Json, write_untyped
from tauraft.http.routes import route
from tauraft.types import Consistency


@dataclass(frozen=True, slots=True)
class SqlResult:
    columns: tuple[str, ...]
    types: tuple[str, ...]
    rows: tuple[tuple[Any, ...], ...]
    since: int | None
    since_time: datetime | None


@route("POST", "/sql", rank="operator")
async def run_sql(
    call: HttpCall,
    query: str,
    parameters: tuple[Any, ...] = (),
    as_of: int | datetime | None = None,
    since: int | datetime | None = None,
    consistency: Consistency = "linearizable",
) -> SqlResult:
    """Run a read-only SQL query on the cluster's state and history. This needs an operator's token without limits.

    `parameters` fill `?` or `$1` by position. `as_of` shows the state at a past revision or time. The view `history` has
    the changes after the revision or time `since`, by default all that the cluster has kept. If the query has read
    `history`, the response's `since` and `since_time` say where it began. Otherwise they are null.

    If the history does not reach back far enough, the error `compacted` has `oldest` and `oldest_time` in its `details`.

    `types` has the DuckDB type of each column. In `rows`, integers and decimals are strings, a BLOB is base64, and an
    INTERVAL is a number of seconds.
    """
    found = await call.delegate.sql(query, parameters, as_of=as_of, since=since, consistency=consistency)
    rows = await asyncio.to_thread(_to_json, found.rows)
    return SqlResult(found.columns, found.types, rows, found.since, found.since_time)


def _to_json(value: Any) -> Json:
    """Convert an SQL value. A type has the same form in a column as inside a list, a struct or a map."""
    if isinstance(value, tuple | list):
        return [_to_json(one) for one in value]
    if isinstance(value, Mapping):
        return {str(_to_json(key)): _to_json(one) for key, one in value.items()}
    if isinstance(value, timedelta):
        return value.total_seconds()
    return f"{value:f}" if isinstance(value, Decimal) else write_untyped(value, ints_as_text=True)


_PARAMETERS: Final = tuple(
    replace(one, own_form=REVISION_OR_TIME) if one.name in ("as_of", "since") else one for one in run_sql.parameters
)
ENDPOINT: Final = Endpoint(replace(run_sql, parameters=_PARAMETERS), has_large_answers=True)
