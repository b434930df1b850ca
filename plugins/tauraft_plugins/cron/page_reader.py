"""Reads what cron's console page shows, from the state of the connected node, so that the page needs no leader.

Queries say what is wrong with a job. Table rows stand in for them at a moment in the past, and if an
authorization hook forbids the queries.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from typing import Any, Final, TypeVar

from tauraft.console import View
from tauraft.errors import Refused
from tauraft.fsm import Query
from tauraft_plugins.cron.places import NO_PROCESS, Row, is_served, served
from tauraft_plugins.cron.trouble import TABLES, trouble_in_rows
from tauraft_primitives.cron.messages import FindJobs, FindTrouble, Trouble

R = TypeVar("R")
# An open page asks for trouble up to once a second. Fetching a row costs far more than examining it in a query.
MAX_EXAMINED: Final = 1_000
MAX_FETCHED: Final = 100
_OTHER_TABLES: Final = (
    "stands", "ticks", "outputs", "live", "pending", "runs", "runners", "crews_of", "members", "limits", "concurrency",
)  # fmt: skip


class Reader:
    """Reads cron's tables for one page."""

    def __init__(self, view: View) -> None:
        self.view = view
        self._available: set[tuple[str, str]] | None = None

    async def preload(self) -> None:
        await self.view.preload(*(f"tauraft_cron_{table}" for table in (*TABLES, *_OTHER_TABLES)))

    async def rows(self, table: str, *under: object, limit: int, **options: Any) -> list[dict[str, Any]]:
        return await self.view.rows(
            f"tauraft_cron_{table}", under=under, limit=limit, longest=None, from_start=True, **options
        )

    async def look_up(self, table: str, keys: Sequence[Sequence[object]], *, reverse: bool = False) -> list[Row]:
        """Return the result of ``row`` for each of ``keys``."""
        return [row or {} for row in await self.view.look_up(f"tauraft_cron_{table}", keys, reverse=reverse)]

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

    async def problems(self, jobs: Sequence[Row]) -> list[str | None]:
        """Return the problem of each job, in the words of ``JobInfo.problem``."""
        health = await self.look_up("health", [(job["key"],) for job in jobs])
        return [await self._problem(job, known) for job, known in zip(jobs, health, strict=True)]

    async def _problem(self, job: Row, health: Row) -> str | None:
        name = job["key"]
        if (found := await self._ask(FindJobs(name, limit=1))) is not None:
            return next((one.job.problem for one in found if one.job.name == name), None)
        function = (job.get("plan") or {}).get("function") or name
        if not is_served(await self._served(), function, job["policy"]["run_on"]):
            return NO_PROCESS
        return health.get("problem")

    async def running_since(self, *jobs: str) -> dict[str, datetime]:
        """Return when the oldest running tick started, for those of ``jobs`` that are running."""
        keys = [(job, live["value"]) for job in jobs for live in await self.rows("live", job, limit=MAX_FETCHED)]
        ticks = await self.look_up("ticks", keys)
        return {tick["key_0"]: tick["started"] for tick in reversed(ticks) if tick.get("state") == "RUNNING"}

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
        return [row async for row in self.view.scan(f"tauraft_cron_{table}")]
