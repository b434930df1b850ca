"""Cron's routes in the JSON API. They manage jobs and show their runs. Only Python processes run jobs.

Specs are parsed in a worker thread, because parsing takes milliseconds and reads the time zone database from disk.
"""

from __future__ import annotations

import asyncio
from copy import copy
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any, Final, cast

from tauraft.errors import Refused
from tauraft.http import Call, Int32, route
from tauraft_plugins.cron.job_options import DEFAULTS
from tauraft_primitives.cron.messages import (
    Cancel,
    Delete,
    Delivery,
    FindJobs,
    Gap,
    History,
    JobInfo,
    Misfire,
    Overlap,
    Pause,
    Policy,
    Repeat,
    TickRow,
    Trigger,
    with_plan,
)
from tauraft_primitives.cron.options import Changes, changed, optional_micros, plan_of, put_command, update_command
from tauraft_primitives.cron.specs import read_spec
from tauraft_primitives.cron.updating import find_job, read_job, send_update

_ABSENT: Final[Any] = object()  # the default of a field for which null has a meaning of its own


@dataclass(frozen=True, slots=True)
class Jobs:
    jobs: tuple[JobInfo, ...]
    cursor: str | None


@dataclass(frozen=True, slots=True)
class Runs:
    runs: tuple[TickRow, ...]


@dataclass(frozen=True, slots=True)
class JobDeleted:
    deleted: bool


@dataclass(frozen=True, slots=True)
class RunsCancelled:
    cancelled: Int32


@route("PUT", "/cron/{name}")
async def put_job(
    call: Call,
    name: str,
    spec: str,
    timezone: str = "UTC",
    function: str | None = None,
    args: dict[str, Any] | None = None,
    start: datetime | None = None,
    end: datetime | None = None,
    run_now: bool = False,
    run_on: str = "leader",
    delivery: Delivery = "at_least_once",
    misfire: Misfire = "latest",
    grace: float | None = None,
    overlap: Overlap = "forbid",
    retries: Int32 = 0,
    backoff: float = 1.0,
    timeout: float | None = None,
    jitter: float = 0.0,
    gap: Gap = "run_after",
    repeat: Repeat = "first",
) -> JobInfo:
    """Create or replace a job. The options that you omit get their defaults.

    `spec` is a cron expression, a shorthand such as `@daily` or `@every 30s`, or an ISO 8601 time for a single run. The
    job is run by the Python processes that declare `function`, which is the job's name by default. The function gets
    `args` as `tick.args`. The other options are those of `schedules.put` in Python.
    """
    policy = Policy(run_on, delivery, misfire, grace, overlap, retries, backoff, timeout, jitter, gap, repeat)
    schedule, plan = await asyncio.to_thread(read_spec, spec, timezone), plan_of(function, args, start, end)
    job = await call.submit(put_command(name, schedule, policy, plan, run_now))
    return with_plan(replace(job, options=policy), plan)


@route("POST", "/cron/{name}/update")
async def update_job(
    call: Call,
    name: str,
    spec: str = _ABSENT,
    timezone: str | None = _ABSENT,
    function: str | None = _ABSENT,
    args: dict[str, Any] | None = _ABSENT,
    start: datetime | None = _ABSENT,
    end: datetime | None = _ABSENT,
    run_on: str | None = _ABSENT,
    delivery: Delivery | None = _ABSENT,
    misfire: Misfire | None = _ABSENT,
    grace: float | None = _ABSENT,
    overlap: Overlap | None = _ABSENT,
    retries: Int32 | None = _ABSENT,
    backoff: float | None = _ABSENT,
    timeout: float | None = _ABSENT,
    jitter: float | None = _ABSENT,
    gap: Gap | None = _ABSENT,
    repeat: Repeat | None = _ABSENT,
) -> JobInfo:
    """Change some options of a job. An option that you omit keeps its value, and null resets one to its default.

    `args` is replaced as a whole. If two callers change different options at the same time, both changes take effect.
    """
    given = {key: value for key, value in locals().items() if key in Changes.__optional_keys__ and value is not _ABSENT}
    changes = cast(Changes, {key: DEFAULTS[key] if value is None else value for key, value in given.items()})
    command = await asyncio.to_thread(update_command, name, changes)
    try:
        return await send_update(lambda: copy(call), command, changes)
    except Refused as refused:
        if refused.code != "request-id-reused":
            raise
    return await _updated_earlier(call, name, changes)


async def _updated_earlier(call: Call, name: str, changes: Changes) -> JobInfo:
    """Answer the retry of an update that was sent as a ``Put``, because a hook forbids ``Update``.

    Such an update was built from the job's options at the time, so a retry builds a different command, which the cluster
    refuses. The retry must not be applied under another id, because it could undo a later change by somebody else.
    """
    found = _existing(name, await find_job(call, name))
    if await asyncio.to_thread(lambda: changed(found, changes) != changed(found, {})):
        raise Refused(
            "request-id-reused",
            "an earlier request had this request id, but the job does not have these options now; nothing changed. "
            "Read the job, and use a new id if you still want the change",
        )
    return with_plan(found.job, found.plan)


@route("GET", "/cron/{name}")
async def get_job(call: Call, name: str) -> JobInfo:
    """Show a job's schedule and options, when it is due next, and its `problem` if it is not succeeding."""
    return _existing(name, await read_job(call, name))


@route("GET", "/cron")
async def list_jobs(call: Call, prefix: str = "", limit: Int32 = 100, cursor: str | None = None) -> Jobs:
    """List the jobs whose names start with `prefix`, sorted by name.

    A page has up to `limit` jobs (100 by default, at most 250). To get the next page, pass this page's `cursor`, which
    is null on the last page.
    """
    page = await call.query(FindJobs(prefix, cursor or "", limit))
    has_more = len(page) == limit and len(await call.query(FindJobs(prefix, page[-1].job.name, 1))) > 0
    return Jobs(tuple(with_plan(one.job, one.plan) for one in page), page[-1].job.name if has_more else None)


@route("DELETE", "/cron/{name}")
async def delete_job(call: Call, name: str, with_history: bool = False) -> JobDeleted:
    """Delete a job, and return whether it existed.

    A run in progress continues. The records of the job's runs are kept, unless you set `with_history`.
    """
    return JobDeleted(await call.submit(Delete(name, with_history)))


@route("POST", "/cron/{name}/trigger")
async def trigger_job(call: Call, name: str) -> TickRow:
    """Schedule one extra run of a job now, and return it without waiting for it."""
    return await call.submit(Trigger(name))


@route("POST", "/cron/{name}/cancel")
async def cancel_runs(call: Call, name: str, scheduled_at: datetime | None = None) -> RunsCancelled:
    """Cancel a job's running and waiting runs, or only the one with this `scheduled_at`, and return their number.

    This does not wait for a run to stop. The job's later runs take place as usual.
    """
    return RunsCancelled(await call.submit(Cancel(name, optional_micros(scheduled_at, "scheduled_at"))))


@route("POST", "/cron/{name}/pause")
async def pause_job(call: Call, name: str) -> None:
    """Pause a job. A run in progress continues, and the runs that fall due during the pause are skipped."""
    await call.submit(Pause(name, True))


@route("POST", "/cron/{name}/resume")
async def resume_job(call: Call, name: str) -> None:
    """Resume a paused job."""
    await call.submit(Pause(name, False))


@route("GET", "/cron/{name}/runs")
async def list_runs(call: Call, name: str, n: Int32 = 100) -> Runs:
    """List a job's last `n` runs (100 by default) with their outcomes, exit codes and output, newest first."""
    return Runs(await call.query(History(name, n, with_output=True)))


def _existing[T](name: str, job: T | None) -> T:
    if job is None:
        raise Refused("unknown-job", f"there is no cron job named {name!r}")
    return job


ROUTES: Final = (
    put_job, update_job, get_job, list_jobs, delete_job, trigger_job, cancel_runs, pause_job, resume_job, list_runs
)  # fmt: skip
