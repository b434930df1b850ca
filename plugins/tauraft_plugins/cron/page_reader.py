"""Reads what cron's console page shows, from the state of the connected node, so that the page needs no leader.

Queries say what is wrong with a job. Table rows stand in for them at a moment in the past, and if an
authorization hook forbids the queries.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from typing import Any, Final, TypeVar

from tauraft.console import View
from tauraft.errors import Refused
from tauraft.fsm import Query
from tauraft_plugins.cron.places import NO_PROCESS, Row, place_of, served
from tauraft_plugins.cron.trouble import TABLES, trouble_in_rows
from tauraft_primitives.cron.messages import MAX_PAGE, FindJobs, FindTrouble, Trouble

R = TypeVar("R")
MAX_KEPT_ROWS: Final = 2_000
# An open page asks for trouble up to once a second. Fetching a row costs far more than examining it in a query.
MAX_EXAMINED: Final = 1_000
MAX_FETCHED: Final = 100


class Reader:
    """Reads cron's tables for one page."""

    def __init__(self, view: View) -> None:
        self.view = view
        self._past: dict[str, list[dict[str, Any]]] = {}
        self._available: set[tuple[str, str]] | None = None

    async def rows(
        self, table: str, *under: object, prefix: str = "", limit: int = 50, reverse: bool = False
    ) -> list[dict[str, Any]]:
        # Each read of a past moment is an SQL query that takes tenths of a second, so a small table is read only once.
        if self.view.at is not None and table not in self._past:
            self._past[table] = await self._read(table, limit=MAX_KEPT_ROWS)
        if table not in self._past or len(self._past[table]) == MAX_KEPT_ROWS:
            return await self._read(table, under=under, prefix=prefix, limit=limit, reverse=reverse)
        found = [row for row in self._past[table] if _has_key(row, under, prefix)]
        return (found[::-1] if reverse else found)[:limit]

    async def _read(self, table: str, **options: Any) -> list[dict[str, Any]]:
        return await self.view.rows(f"tauraft_cron_{table}", from_start=True, longest=None, **options)

    async def row(self, table: str, *key: object, **options: Any) -> Row:
        """Return the first row whose key begins with ``key``, or an empty one."""
        return next(iter(await self.rows(table, *key, limit=1, **options)), {})

    async def trouble(self, limit: int) -> Trouble:
        """Count the jobs that need attention, and return up to ``limit`` of each kind."""
        if (found := await self._ask(FindTrouble(limit, MAX_EXAMINED))) is not None:
            return found
        most = MAX_FETCHED if self.view.at is None else MAX_EXAMINED
        tables = {table: await self.rows(table, limit=most) for table in TABLES}
        return trouble_in_rows(tables, await self._served(), limit, most)

    async def problem(self, job: Row) -> str | None:
        """Return the job's problem in the words of ``JobInfo.problem``."""
        name = job["key"]
        if (found := await self._ask(FindJobs(name, limit=1))) is not None:
            return next((one.job.problem for one in found if one.job.name == name), None)
        function = (job.get("plan") or {}).get("function") or name
        if (function, place_of(job["policy"]["run_on"])) not in await self._served():
            return NO_PROCESS
        return (await self.row("health", name)).get("problem")

    async def running_since(self, job: str) -> datetime | None:
        """Return when the job's oldest running tick started, or None if none is running."""
        for live in await self.rows("live", job):
            tick = await self.row("ticks", job, live["value"])
            if tick.get("state") == "RUNNING":
                started: datetime = tick["started"]
                return started
        return None

    async def limits(self) -> list[Row]:
        return await self._all("limits")

    async def _ask(self, query: Query[R]) -> R | None:
        """Return the answer, or None if the page shows the past or a hook forbids the query."""
        if self.view.at is None:
            with suppress(Refused):
                answer: R = await self.view.reach("query", query, consistency="stale")
                return answer
        return None

    async def _served(self) -> set[tuple[str, str]]:
        if self._available is None:
            self._available = served(await self._all("crews_of"), await self._all("members"))
        return self._available

    async def _all(self, table: str) -> list[Row]:
        found: list[Row] = []
        cursor: str | None = ""
        while cursor is not None:
            view = replace(self.view, parameters={"cursor": cursor})
            page = await view.rows(f"tauraft_cron_{table}", limit=MAX_PAGE, longest=None)
            found += page
            cursor = page.more
        return found


def _has_key(row: Row, under: tuple[object, ...], prefix: str) -> bool:
    """Return whether the row's key begins with the parts ``under``, and its next part with ``prefix``."""
    key = tuple(value for column, value in row.items() if column.startswith("key"))
    return key[: len(under)] == under and (not prefix or key[len(under)].startswith(prefix))
