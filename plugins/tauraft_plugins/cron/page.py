"""The console page for cron, which shows when each job runs next and how its latest runs ended."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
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
from tauraft.types import Owner
from tauraft_primitives.cron.messages import Pause, Trigger

_TONES: Final = {"OK": "good", "FAILED": "bad", "LOST": "bad", "SKIPPED": "warning"}


async def show(view: View) -> Sequence[Block]:
    if view.name:
        return await _one(view)
    jobs = await view.rows("tauraft_cron_jobs", prefix=view.search)
    rows: list[Sequence[Cell]] = []
    for job in jobs:
        stand = await view.row("tauraft_cron_stands", job["key"]) or {}
        last = await view.rows("tauraft_cron_ticks", under=(job["key"],), limit=1, reverse=True, from_start=True)
        has_process = await view.rows("tauraft_cron_crews_of", under=(job["key"],), limit=1, from_start=True)
        rows.append(
            (
                Link(job["key"], "cron", {"name": job["key"]}),
                job["schedule"]["text"],
                Badge("paused", "warning") if stand.get("is_paused") else _next(stand.get("next_us")),
                _state(last[0]["state"]) if last else None,
                last[0]["key_1"] if last else None,
                None if has_process else Badge("no process runs it", "warning"),
            )
        )
    return [
        Search("Name begins with"),
        Grid(("job", "schedule", "next run", "last run", "at", ""), rows, more=jobs.more, empty="There are no jobs."),
    ]


async def _one(view: View) -> Sequence[Block]:
    name, hidden = view.name, {"name": view.name}
    job = await view.row("tauraft_cron_jobs", name)
    if job is None:
        return [Note(f"There is no job {name!r}.")]
    stand = await view.row("tauraft_cron_stands", name) or {}
    ticks = await view.rows("tauraft_cron_ticks", under=(name,), reverse=True)
    is_paused = bool(stand.get("is_paused"))
    return [
        Facts(
            [
                ("schedule", job["schedule"]["text"]),
                ("time zone", job["schedule"]["timezone"]),
                ("next run", Badge("paused", "warning") if is_paused else _next(stand.get("next_us"))),
                ("runs on", job["policy"]["run_on"]),
                ("delivery", job["policy"]["delivery"].replace("_", " ")),
                ("declared by", _declarer(job) or None),
            ]
        ),
        Form("trigger", "Run now", hidden=hidden),
        Form("resume", "Resume", hidden=hidden) if is_paused else Form("pause", "Pause", hidden=hidden),
        Heading("Runs"),
        Grid(
            ("due", "state", "attempts", "process", "duration, s", "reason", "error"),
            [
                (
                    tick["key_1"],
                    _state(tick["state"]),
                    tick["attempts"],
                    None if tick["runner"] is None else str(Owner(**tick["runner"])),
                    _seconds(tick["started"], tick["finished"]),
                    tick["reason"] or "",
                    # Show errors only to users who have signed in, because errors may contain private data.
                    (tick["error"] or "") if view.has_signed_in else "",
                )
                for tick in ticks
            ],
            more=ticks.more,
            empty="The job has not run yet.",
        ),
    ]


def _declarer(job: Mapping[str, Any]) -> str:
    """Describe the process that declared the job's current version, or return "" if it is unknown."""
    who = job.get("who")
    return str(Owner(**who)) if who and who["host"] else ""


def _next(next_us: int | None) -> Cell:
    return None if next_us is None else Since(instant(next_us * 1_000))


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


PAGE: Final = ConsolePage("cron", "Cron", show, {"trigger": trigger, "pause": pause, "resume": resume}, is_open=True)
