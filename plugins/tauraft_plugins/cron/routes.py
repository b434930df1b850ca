"""Cron's routes in the JSON API. Jobs are defined and run by Python processes."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from tauraft.errors import Refused
from tauraft.http import Call, Int32, route
from tauraft_primitives.cron.messages import GetJob, History, JobInfo, TickRow, Trigger


@dataclass(frozen=True, slots=True)
class Runs:
    runs: tuple[TickRow, ...]


@route("POST", "/cron/{name}/trigger")
async def trigger_job(call: Call, name: str) -> TickRow:
    """Schedule one extra run of a job now, and return it without waiting for it."""
    return await call.submit(Trigger(name))


@route("GET", "/cron/{name}")
async def get_job(call: Call, name: str) -> JobInfo:
    """Show a job's schedule and when it is due next."""
    job = await call.query(GetJob(name))
    if job is None:
        raise Refused("unknown-job", f"there is no cron job named {name!r}")
    return job


@route("GET", "/cron/{name}/runs")
async def list_runs(call: Call, name: str, n: Int32 = 100) -> Runs:
    """List a job's last `n` runs (100 by default) with their outcomes, newest first."""
    return Runs(await call.query(History(name, n)))


ROUTES: Final = (trigger_job, get_job, list_runs)
