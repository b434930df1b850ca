"""The console page for cron, which shows when each job runs next, how its latest runs ended, and what is wrong."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from typing import Any, Final

from tauraft.console import (
    Badge,
    Block,
    Cell,
    Change,
    ConsolePage,
    Facts,
    Form,
    Grid,
    Heading,
    Link,
    Note,
    Search,
    Since,
    View,
    instant,
)
from tauraft.errors import Refused
from tauraft.types import Owner
from tauraft_plugins.cron.places import LONGEST, NO_PROCESS, Row, declarer_of, label_of, place_of
from tauraft_primitives.cron.messages import Cancel, Pause, Trigger

_TONES: Final = {"OK": "good", "FAILED": "bad", "LOST": "bad", "SKIPPED": "warning"}
MAX_PREVIEWED: Final = 10
MAX_KEPT_ROWS: Final = 2_000
MAX_PROCESS_LISTS: Final = 1_000


class _Tables:
    """Reads cron's tables for one page. A member that runs tauraft 0.4.0 lacks some, which then count as empty."""

    def __init__(self, view: View) -> None:
        self.view = view
        self._past: dict[str, list[dict[str, Any]]] = {}
        self._has_process: dict[tuple[str, str], bool] = {}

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
        try:
            return await self.view.rows(f"tauraft_cron_{table}", from_start=True, longest=None, **options)
        except Refused as refused:
            if refused.code != "no-such-table":
                raise
            return []

    async def row(self, table: str, *key: object, **options: Any) -> Row:
        """Return the first row whose key begins with ``key``, or an empty one."""
        return next(iter(await self.rows(table, *key, limit=1, **options)), {})

    async def has_process(self, function: str, run_on: str = "any") -> bool:
        key = function, place_of(run_on)
        if key not in self._has_process:
            self._has_process[key] = False
            for crew in await self.rows("crews_of", function, limit=MAX_PROCESS_LISTS):
                if not label_of(run_on) or await self.row("members", crew["key_1"], place_of(run_on)):
                    self._has_process[key] = True
                    break
        return self._has_process[key]

    async def problem(self, job: Row) -> Badge | None:
        run_on = job["policy"]["run_on"]
        if not await self.has_process(_plan(job).get("function") or job["key"], run_on):
            return Badge(f"no process with the label {run_on!r} runs it" if label_of(run_on) else NO_PROCESS, "warning")
        problem = (await self.row("health", job["key"])).get("problem")
        return Badge(problem, "bad") if problem else None


async def show(view: View) -> Sequence[Block]:
    tables = _Tables(view)
    if view.name:
        return await _one(tables, view.name)
    search = Search("Name begins with")
    # The jobs and the schedules are in two tables, and a page has only one cursor. Each therefore has its own list.
    if view.parameters.get("list") == "schedules":
        schedules = await view.rows("tauraft_cron_schedules", prefix=view.search, longest=LONGEST)
        return [search, Heading("Schedules"), await _grid(tables, schedules, schedules.more, "There are no schedules.")]
    jobs = await view.rows("tauraft_cron_jobs", prefix=view.search, longest=LONGEST)
    grid = await _grid(tables, jobs, jobs.more, "There are no jobs.")
    if "cursor" in view.parameters:
        return [search, grid]
    first = await tables.rows("schedules", prefix=view.search, limit=MAX_PREVIEWED)
    blocks: list[Block] = [search, *([] if view.search else await _overview(tables))]
    if jobs or not first:
        blocks += [Heading("Jobs"), grid]
    if first:
        blocks += [Heading("Schedules"), await _grid(tables, first, None, "")]
    if len(first) == MAX_PREVIEWED:
        blocks.append(Facts([("more", Link("All schedules", "cron", {"list": "schedules", "search": view.search}))]))
    return blocks


async def _overview(tables: _Tables) -> Sequence[Block]:
    """List the jobs that are not succeeding or wait for a process, and the functions that schedules share."""
    failing = await tables.rows("failing", "", limit=MAX_PREVIEWED, reverse=True)
    waiting = [row["key"] for row in await tables.rows("stuck", limit=MAX_PREVIEWED)]
    functions: list[Sequence[Cell]] = []
    for row in await tables.rows("functions"):
        failing += await tables.rows("failing", row["key"], limit=MAX_PREVIEWED, reverse=True)
        for reverse in (False, True):  # the backlog is sorted by ``run_on``
            waiting += [one["value"] for one in await tables.rows("backlog", row["key"], limit=1, reverse=reverse)]
        problem = None if await tables.has_process(row["key"]) else Badge(NO_PROCESS, "warning")
        functions.append((row["key"], row["schedules"], row["succeeded"], row["total"], problem))
    troubled: list[Sequence[Cell]] = []
    for name in list(dict.fromkeys([*(row["key_2"] for row in failing), *waiting]))[: 5 * MAX_PREVIEWED]:
        if (job := await _job(tables, name)) and (problem := await tables.problem(job)):
            troubled.append((_link(name), problem, (await tables.row("health", name)).get("succeeded")))
    blocks: list[Block] = []
    if troubled:
        blocks += [Heading("Problems"), Grid(("job", "problem", "last success"), troubled)]
    if len(troubled) >= MAX_PREVIEWED:
        blocks.append(
            Note("More jobs may have a problem.", advice="`tauraft cron list` shows the problem of every job.")
        )
    if functions:
        columns = ("function", "schedules", "last success", "bad outcomes", "problem")
        blocks += [Heading("Functions"), Grid(columns, functions)]
    return blocks


async def _grid(tables: _Tables, jobs: Sequence[Row], more: str | None, empty: str) -> Grid:
    rows: list[Sequence[Cell]] = []
    for job in jobs:
        last = await tables.row("ticks", job["key"], reverse=True)
        rows.append(
            (
                _link(job["key"]),
                job["schedule"]["text"],
                _next(await tables.row("stands", job["key"])),
                _state(last["state"]) if last else None,
                last.get("key_1"),
                await tables.problem(job),
            )
        )
    return Grid(("job", "schedule", "next run", "last run", "at", "problem"), rows, more=more, empty=empty)


async def _one(tables: _Tables, name: str) -> Sequence[Block]:
    view, hidden = tables.view, {"name": name}
    job = await _job(tables, name)
    if not job:
        return [Note(f"There is no job {name!r}.")]
    stand, plan = await tables.row("stands", name), _plan(job)
    unfinished = await tables.row("live", name) or await tables.row("pending", name)
    optional: list[tuple[str, Cell]] = [
        ("problem", await tables.problem(job)),
        ("unfinished run", unfinished.get("value")),
        ("last success", (await tables.row("health", name)).get("succeeded")),
        ("function", plan.get("function")),
        ("arguments", plan.get("args") if view.has_signed_in else None),
        *((bound, instant(at_us * 1_000)) for bound in ("start", "end") if (at_us := plan.get(f"{bound}_us"))),
    ]
    facts: list[tuple[str, Cell]] = [
        ("schedule", job["schedule"]["text"]),
        ("time zone", job["schedule"]["timezone"]),
        ("next run", _next(stand)),
        *(fact for fact in optional if fact[1]),
        ("runs on", job["policy"]["run_on"]),
        ("delivery", job["policy"]["delivery"].replace("_", " ")),
        *((option, job["policy"][option]) for option in ("overlap", "retries")),
        ("timeout, s", job["policy"]["timeout"]),
        ("declared by", declarer_of(job) or None),
    ]
    return [
        Facts(facts),
        Form("trigger", "Run now", hidden=hidden),
        Form("resume", "Resume", hidden=hidden) if stand.get("is_paused") else Form("pause", "Pause", hidden=hidden),
        *([Form("cancel", "Cancel", hidden=hidden, is_grave=True)] if unfinished else []),
        Heading("Runs"),
        await _runs(tables, name),
    ]


async def _runs(tables: _Tables, name: str) -> Grid:
    # Errors and output may contain private data, so only visitors who have signed in see them.
    may_read = tables.view.has_signed_in
    ticks = await tables.view.rows("tauraft_cron_ticks", under=(name,), reverse=True)
    outputs = [await tables.row("outputs", tick["order"]) if tick["attempts"] else {} for tick in ticks]
    rows: list[Sequence[Cell]] = [
        (
            tick["key_1"],
            _state(tick["state"]),
            tick["attempts"],
            None if tick["runner"] is None else str(Owner(**tick["runner"])),
            _seconds(tick["started"], tick["finished"]),
            tick["reason"] or "",
            (tick["error"] or "") if may_read else "",
            output.get("exit_code"),
            output.get("text", "") if may_read else "",
        )
        for tick, output in zip(ticks, outputs, strict=True)
    ]
    columns = ("due", "state", "attempts", "process", "duration, s", "reason", "error", "exit code", "output")
    shown = slice(None if any(outputs) else -2)
    return Grid(columns[shown], [row[shown] for row in rows], more=ticks.more, empty="The job has not run yet.")


async def _job(tables: _Tables, name: str) -> Row:
    return await tables.row("jobs", name) or await tables.row("schedules", name)


def _has_key(row: Row, under: tuple[object, ...], prefix: str) -> bool:
    """Return whether the row's key begins with the parts ``under``, and its next part with ``prefix``."""
    key = tuple(value for column, value in row.items() if column.startswith("key"))
    return key[: len(under)] == under and (not prefix or key[len(under)].startswith(prefix))


def _plan(job: Row) -> Row:
    return job.get("plan") or {}


def _link(name: str) -> Link:
    return Link(name, "cron", {"name": name})


def _next(stand: Row) -> Cell:
    if stand.get("is_paused"):
        return Badge("paused", "warning")
    return None if stand.get("next_us") is None else Since(instant(stand["next_us"] * 1_000))


def _state(state: str) -> Badge:
    return Badge(state, _TONES.get(state, "plain"))  # type: ignore[arg-type]


def _seconds(started: datetime | None, finished: datetime | None) -> float | None:
    return None if started is None or finished is None else (finished - started).total_seconds()


async def trigger(change: Change) -> str:
    tick = await change.submit(Trigger(change.form["name"]))
    return f"The job was triggered. Its run is listed at {tick.scheduled_at:%H:%M:%S} UTC."


async def pause(change: Change) -> str:
    await change.submit(Pause(change.form["name"], True))
    return "The job is paused."


async def resume(change: Change) -> str:
    await change.submit(Pause(change.form["name"], False))
    return "The job is resumed."


async def cancel(change: Change) -> str:
    count = await change.submit(Cancel(change.form["name"]))
    return f"Cancelled {count} run{'s' * (count != 1)}." if count else "The job has no unfinished run."


PAGE: Final = ConsolePage(
    "cron", "Cron", show, {"trigger": trigger, "pause": pause, "resume": resume, "cancel": cancel}, is_open=True
)
