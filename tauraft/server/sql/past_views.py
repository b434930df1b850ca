"""Shows a query the past that it asks for, or raises ``Compacted`` if a change that it needs is missing (SAFETY 130).

``as_of`` computes a past state by undoing the later changes. Each view chooses its source when a query is bound, by the
variables of that query's cursor. A query of the past therefore costs nothing for the tables that it does not read.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any, Final

from tauraft.errors import Compacted, Refused
from tauraft.server.sql.columns import identifier, literal
from tauraft.server.sql.encoded import ENCODED
from tauraft.server.sql.history import RESHAPED
from tauraft.server.sql.json_text import searchable

if TYPE_CHECKING:
    import duckdb

EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_NO_HISTORY: Final = "tauraft_history_not_checked"  # no table has this name
_CHANGES: Final = f"""
    SELECT revision, make_timestamptz("at") AS "at", view,
        CASE WHEN key[1] = '"' THEN CAST(key AS JSON) ->> '$' ELSE nullif(key, '') END AS key,
        {searchable("new")} AS value, command, CAST(sender AS JSON) AS sender
    FROM (SELECT * REPLACE (tauraft_completed(view, revision, new) AS new) FROM
"""
_AS_OF: Final = "getvariable('tauraft_as_of')"  # NULL in a query of the present
_IS_SHOWN: Final = f"view <> '{RESHAPED}' AND ({_AS_OF} IS NULL OR revision <= {_AS_OF})"
# A cursor sets these variables, which reach ``history`` also where a plugin's view reads it. Until it has run
# ``UNCOVER_HISTORY``, a query that reads ``history`` fails when it is bound.
UNCOVER_HISTORY: Final = "SET VARIABLE tauraft_source = 'internal.changes'"
HISTORY_VIEWS: Final = {
    "history": f"""{_CHANGES} query_table(coalesce(getvariable('tauraft_source'), '{_NO_HISTORY}')))
        WHERE revision > coalesce(getvariable('tauraft_since'), 0) AND {_IS_SHOWN}""",
    "partial_history": f"{_CHANGES} internal.changes) WHERE {_IS_SHOWN}",
}
# ``tauraft_past(name)`` has the rows that one view had at ``as_of``. Only this view's later changes are grouped, so
# neither unchanged rows nor other tables need memory.
_LATER: Final = f"FROM internal.changes WHERE view = wanted AND revision > {_AS_OF} GROUP BY key"
PAST_MACRO: Final = f"""
    CREATE MACRO tauraft_past(wanted) AS TABLE (
        SELECT view, key, value FROM internal.state ANTI JOIN (SELECT key {_LATER}) USING (key) WHERE view = wanted
        UNION ALL
        SELECT wanted, key, arg_min_null(tauraft_completed(view, revision, old), revision) AS value {_LATER}
        HAVING value IS NOT NULL
    )
"""
_TIMERS: Final = "FROM internal.timers"
# The filter makes a query fail even if it reads no column, as ``count(*)`` does.
_NO_PAST_TIMERS: Final = (
    "FROM (SELECT CAST(error('timers have no history, so leave out as_of') AS JSON) AS line) WHERE line IS NULL"
)
_MISSING_TABLE: Final = re.compile(r"Table with name (\w+) does not exist")
_RESHAPED_ERROR: Final = re.compile(r"the plugin \S+ was upgraded or retired at revision (\d+).*")


class PastViews:
    """Prepares one cursor for one query."""

    def __init__(self, cursor: duckdb.DuckDBPyConnection) -> None:
        self._cursor = cursor
        self._as_of: int | None = None
        self._needed: int | None = None  # the query needs every change after this revision

    def show_state(self, as_of: int | datetime, owners: Mapping[str, str]) -> None:
        """Make the cursor see the state at ``as_of``. ``owners`` has the plugin of each table's view."""
        at = self._as_of = self._needed = self._revision_of(as_of, "as_of", "as_of is too old")
        self._cursor.execute(f"SET VARIABLE tauraft_as_of = CAST({at} AS UBIGINT)")
        for view, revision in last_reshapings(self._cursor, owners, at).items():
            rows = _unreadable(owners[view], revision)
            self._cursor.execute(f"SET VARIABLE {identifier(_refusal_variable(view))} = {literal(rows)}")

    def show_history(
        self, since: int | datetime | None, horizon: int | None, horizon_times: dict[int, int | None]
    ) -> tuple[int, datetime | None]:
        """Make ``history`` begin after ``since``, or else after ``horizon``. Return that revision, and its time.

        ``horizon_times`` caches the time of a horizon, because finding it reads every file.
        """
        remedy = ". Pass that revision or a later time as since, or query partial_history"
        start = horizon if since is None else since
        if start is None:  # the caller asks the other members and repeats the query, so this error needs no time
            (oldest,) = one_row(self._cursor, "SELECT oldest FROM internal.stand")
            raise Compacted("the cluster's horizon is not known", oldest=oldest)
        revision = self._revision_of(start, "since", "history lacks changes that the query may need", remedy)
        if since is None and self._as_of is not None and self._as_of < revision:
            raise self._compacted("as_of is too old for history", "", revision)
        self._needed = min(revision, revision if self._as_of is None else self._as_of)
        self._cursor.execute(f"{UNCOVER_HISTORY}; SET VARIABLE tauraft_since = {revision}")
        if since is not None:
            return revision, since if isinstance(since, datetime) else _time_of(self._first_us_after(revision))
        horizon_times[revision] = horizon_times.get(revision) or self._first_us_after(revision)
        return revision, _time_of(horizon_times[revision])

    def must_not_be_removed(self, error: Exception) -> None:
        """Raise ``Compacted`` if ``error`` is about a missing table that an upgrade has removed since ``as_of``."""
        if self._as_of is not None and (missing := _MISSING_TABLE.search(str(error))):
            removals = f"FROM internal.changes WHERE key = '' AND lower(view) = lower({literal(missing[1])})"
            (revision,) = one_row(self._cursor, f"SELECT max(revision) {removals} AND revision > {self._as_of}")
            if revision is not None:
                text = f"the table {missing[1]} was removed at revision {revision}; only history still has its changes"
                raise Compacted(text, oldest=revision) from error

    def check(self) -> int:
        """Return the log index of the state. Call this in the query's transaction, because retention does not wait."""
        index, oldest = one_row(self._cursor, 'SELECT "index", oldest FROM internal.stand')
        if self._needed is not None and self._needed < oldest:
            raise self._compacted("the oldest history was dropped while the query began", "")
        return int(index)

    def _revision_of(self, moment: int | datetime, name: str, problem: str, remedy: str = "") -> int:
        latest, oldest, first, first_us = one_row(
            self._cursor, "SELECT revision, oldest, first_revision, first_at FROM internal.stand"
        )
        if isinstance(moment, datetime):
            us = (moment - EPOCH) // timedelta(microseconds=1)
            (found,) = one_row(
                self._cursor,
                f'SELECT max(revision) FROM internal.changes WHERE revision BETWEEN {oldest} AND {latest} AND "at" <= {us}',
            )
            if found is None and (oldest == 0 or (first is not None and first >= oldest and first_us <= us)):
                found = oldest
        elif moment > latest:
            raise Refused("not-reached", f"{name} revision {moment} is in the future; the latest revision is {latest}")
        else:
            found = moment
        if found is None or found < oldest:
            raise self._compacted(problem, remedy)
        return int(found)

    def _first_us_after(self, revision: int) -> int | None:
        query = f'SELECT arg_min("at", revision) FROM internal.changes WHERE revision > {revision}'
        found: int | None = one_row(self._cursor, query)[0]
        return found

    def _compacted(self, problem: str, remedy: str, oldest: int | None = None) -> Compacted:
        own, first, first_us = one_row(self._cursor, "SELECT oldest, first_revision, first_at FROM internal.stand")
        oldest = own if oldest is None else oldest
        known = [self._first_us_after(oldest), first_us if first is not None and first >= oldest else None]
        us = min(filter(None, known), default=None)
        time = f" ({moment.isoformat()})" if (moment := _time_of(us)) else ""
        text = f"{problem}: complete history only reaches back to revision {oldest}{time}{remedy}"
        return Compacted(text, oldest=oldest, oldest_us=us)


def source_of(view: str) -> str:
    """Return the SQL source of a table's JSON rows, which follows ``PastViews.show_state``."""
    rows = _choice("FROM internal.state", f"FROM tauraft_past({literal(view)})")
    return f"query(coalesce(getvariable({literal(_refusal_variable(view))}), {rows}))"


def without_past_timers(select: str) -> str:
    """Return a view's SELECT, changed so that reading the timers fails in a query with ``as_of``."""
    return select.replace(_TIMERS, f"FROM query({_choice(_TIMERS, _NO_PAST_TIMERS)})")


def last_reshapings(cursor: duckdb.DuckDBPyConnection, owners: Mapping[str, str], after: int = 0) -> dict[str, int]:
    """Return the revision of the last upgrade that has replaced each view's table. ``owners`` has the views' plugins."""
    marks = cursor.execute(
        f"SELECT key, revision, coalesce(old, '') FROM internal.changes WHERE view = '{RESHAPED}' AND revision > {after} "
        "ORDER BY revision"
    ).fetchall()
    return {
        view: revision
        for plugin, revision, kept in marks
        for view, owner in owners.items()
        if owner == plugin and view not in kept.split()
    }


def completing_macro(defaults: Mapping[str, Sequence[Sequence[str]]], reshaped: Mapping[str, int]) -> str:
    """Return the SQL that defines ``tauraft_completed``, which adds the missing fields to the JSON of a row.

    While an edit that adds a field is being deployed, only the members with the new code record its default.
    """
    cases = []
    for view, fields in defaults.items():
        lacks = [f"NOT json_exists(stored, {literal(f'/{name}')})" for name, _ in fields]
        added = (literal(f",{json.dumps(name)}:{default}") for name, default in fields)
        parts = ", ".join(
            f"CASE WHEN {condition} THEN {text} END" for condition, text in zip(lacks, added, strict=True)
        )
        cases.append(
            f"WHEN name = {literal(view)} AND number > {reshaped.get(view, 0)} THEN CASE WHEN starts_with(stored, '{{\"') "
            f"AND NOT starts_with(stored, '{ENCODED}') THEN concat(stored[:-2], {parts}, '}}') ELSE stored END"
        )
    body = f"CASE {' '.join(cases)} ELSE stored END" if cases else "stored"
    return f"CREATE OR REPLACE MACRO tauraft_completed(name, number, stored) AS {body}"


def reads_history(error: Exception) -> bool:
    """Return whether a query has failed only because ``show_history`` was not called."""
    return _NO_HISTORY in str(error).partition("\n")[0]


def refusal_in(error: Exception) -> Compacted | None:
    """Return the refusal that a table of a reshaped plugin has raised inside DuckDB, if that is what ``error`` is."""
    found = _RESHAPED_ERROR.search(str(error))
    return found and Compacted(found[0], oldest=int(found[1]))


def create_view(name: str, select: str) -> str:
    return f"CREATE OR REPLACE VIEW {identifier(name)} AS {select}"


def one_row(cursor: duckdb.DuckDBPyConnection, query: str) -> tuple[Any, ...]:
    found = cursor.execute(query).fetchone()
    assert found is not None
    row: tuple[Any, ...] = found
    return row


def _time_of(us: int | None) -> datetime | None:
    return None if us is None else EPOCH + timedelta(microseconds=us)


def _choice(present: str, past: str) -> str:
    """Return the SQL expression for the text ``past`` in a query with ``as_of``, and for ``present`` in any other."""
    return f"CASE WHEN {_AS_OF} IS NULL THEN {literal(present)} ELSE {literal(past)} END"


def _refusal_variable(view: str) -> str:
    return f"tauraft_unreadable_{view}"


def _unreadable(plugin: str, revision: int) -> str:
    """Return a SELECT that raises an error when it is read.

    It stands in for a plugin's unavailable history, so that only queries on that plugin's tables fail.
    """
    why = f"the plugin {plugin} was upgraded or retired at revision {revision}; this table cannot be read as of an earlier one"
    return (
        f"SELECT text AS view, text AS key, text AS value FROM (SELECT CAST(error({literal(why)}) AS VARCHAR) AS text)"
    )
