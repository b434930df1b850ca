"""The ``tauraft cron`` commands, which manage scheduled jobs and show their runs."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime
from typing import TYPE_CHECKING, Any

import click

from tauraft.cli import (
    Line,
    Listing,
    Output,
    Seconds,
    Target,
    fetch_by_name,
    paginated,
    pass_client,
    pass_target,
    require_leader_option,
    since_option,
    to_json,
    watch_table,
)
from tauraft_plugins.cron.doctor import jobs_without_process

if TYPE_CHECKING:
    from tauraft import Client
    from tauraft.handle import Frame
    from tauraft_primitives.cron.messages import JobInfo, TickRow


@click.group()
def cron() -> None:
    """Manage scheduled jobs and show their runs."""


@cron.command("list")
@paginated
def list_(client: Client) -> Listing[JobInfo]:
    """List the jobs and their next runs."""
    from tauraft_primitives.cron.messages import ListJobs

    fetch = fetch_by_name(lambda after, most: client.query(ListJobs(after, most)))
    idle = jobs_without_process(client)

    def told(job: JobInfo) -> dict[str, Any]:
        return {**to_json(job), "has_process": job.name not in idle}

    def in_words(job: JobInfo) -> str:
        return job_in_words(job) + (f"  NO PROCESS RUNS IT  {idle[job.name]}".rstrip() if job.name in idle else "")

    return Listing("jobs", fetch, told, in_words, "there are no jobs")


@cron.command()
@click.argument("name")
@pass_client
def show(client: Client, name: str) -> Output:
    """Show the job NAME. Exits with 1 if it does not exist."""
    job = client.schedules.get(name)
    if job is None:
        raise _unknown(name)
    return to_json(job), job_in_words(job)


@cron.command()
@click.argument("name")
@click.argument("spec")
@click.option("--timezone", default="UTC", help="A time zone, such as Europe/Berlin.")
@click.option("--misfire", type=click.Choice(["latest", "all", "earliest", "skip"]), default="latest")
@click.option("--overlap", type=click.Choice(["forbid", "allow", "queue_one", "replace"]), default="forbid")
@click.option("--retries", default=0, help="How many times a failed run is retried.")
@click.option("--run-on", default="leader", help="Where the job runs: leader, any, all, or a process label.")
@click.option("--run-timeout", type=Seconds(), default=None, help="Seconds after which a run counts as failed.")
@pass_client
def put(client: Client, /, name: str, spec: str, **options: Any) -> Output:
    """Create or update the job NAME.

    SPEC is a cron expression, a shortcut such as @daily or @every 30s, or an ISO 8601 time with a UTC offset. The job
    is run by processes that have a function decorated with cluster.cron(None, name=NAME).
    """
    before = client.schedules.get(name)
    job = client.schedules.put(name, _moment(spec) or spec, timeout=options.pop("run_timeout"), **options)
    was = (
        "" if before is None or before.version == job.version else f" (changed; it was {before.spec} {before.timezone})"
    )
    return to_json(job), job_in_words(job) + was


@cron.command("next")
@click.argument("name")
@click.argument("n", type=click.IntRange(1, 1_000), default=5)
@pass_client
def next_(client: Client, name: str, n: int) -> Output:
    """Print the next N times at which the job NAME is due."""
    moments = client.schedules.next(name, n)
    return {"name": name, "next": [at.isoformat() for at in moments]}, "\n".join(map(_at, moments))


@cron.command()
@click.argument("name")
@click.option("--limit", type=click.IntRange(1), default=20, help="Show at most this many.")
@pass_client
def history(client: Client, name: str, limit: int) -> Output:
    """Show the latest runs of the job NAME, newest first."""
    rows = client.schedules.history(name, limit)
    return {"ticks": [to_json(row) for row in rows]}, "\n".join(
        map(tick_in_words, rows)
    ) or "the job has no recorded runs"


@cron.command()
@click.argument("name")
@pass_client
def trigger(client: Client, name: str) -> Output:
    """Run the job NAME once now, in addition to its schedule."""
    row = client.schedules.trigger(name)
    return to_json(row), tick_in_words(row)


@cron.command()
@click.argument("name")
@pass_client
def pause(client: Client, name: str) -> Output:
    """Pause the job NAME, so that no run is scheduled until it is resumed."""
    client.schedules.pause(name)
    return {"name": name, "paused": True}, f"{name} is paused"


@cron.command()
@click.argument("name")
@pass_client
def resume(client: Client, name: str) -> Output:
    """Resume the job NAME. Runs that it missed are skipped."""
    client.schedules.resume(name)
    return {"name": name, "paused": False}, f"{name} is resumed"


@cron.command()
@click.argument("name")
@click.option("--with-history", is_flag=True, help="Also delete the records of the job's finished runs.")
@pass_client
def delete(client: Client, name: str, with_history: bool) -> Output:
    """Delete the job NAME. Exits with 1 if it does not exist."""
    was_there = client.schedules.delete(name, with_history=with_history)
    return (
        {"name": name, "deleted": was_there},
        f"{name} is deleted" if was_there else f"there is no job {name}",
        int(not was_there),
    )


@cron.command()
@click.argument("name", required=False)
@since_option
@require_leader_option
@pass_target
def watch(target: Target, name: str | None, since: int | None, require_leader: bool) -> None:
    """Print each change to the runs of the job NAME, or of all jobs, until interrupted.

    With --json, each line is one object. The watch survives reconnects. To resume it in another run, pass the last
    revision printed to --since.
    """
    from tauraft.handle import State
    from tauraft_primitives.cron.messages import TICKS, Tick, as_row, ticks_of

    def lines(frame: Frame[tuple[str, datetime], Tick] | State[tuple[str, datetime], Tick], _: bool) -> Iterator[Line]:
        changes = [(key, row) for key, row in frame.rows] if isinstance(frame, State) else [
            (change.key, change.new) for change in frame.changes
        ]  # fmt: skip
        for (job, at), tick in changes:
            if tick is not None:  # skip the deletions of old history
                row = as_row(job, at, tick)
                yield {"revision": frame.revision, **to_json(row)}, f"{frame.revision} {row.job} {tick_in_words(row)}"

    bounds: dict[str, Any] = {} if name is None else ticks_of(name)
    watch_table(target, TICKS, lines, since=since, require_leader=require_leader, is_state_first=False, **bounds)


def job_in_words(job: JobInfo) -> str:
    when = "paused" if job.paused else "never again" if job.next_at is None else f"next at {_at(job.next_at)}"
    zone = "" if job.timezone == "UTC" else f" {job.timezone}"
    return f"{job.name}: {job.spec}{zone}, {when}"


def tick_in_words(row: TickRow) -> str:
    parts = [f"{_at(row.scheduled_at)} {row.state}"]
    if row.until is not None:
        parts.append(f"(every run until {_at(row.until)})")
    if row.reason is not None:
        parts.append(f"({row.reason})")
    if row.started is not None and row.finished is not None:
        parts.append(f"in {(row.finished - row.started).total_seconds():.3f} s")
    if row.runner is not None:
        label = f"{row.runner.label}@" if row.runner.label else ""
        parts.append(f"on {label}{row.runner.host} pid {row.runner.pid}")
    if row.attempts > 1:
        parts.append(f"attempt {row.attempts}")
    if row.error is not None:
        parts.append(f"- {row.error}")
    return " ".join(parts)


def _at(at: datetime) -> str:
    return at.strftime("%Y-%m-%d %H:%M:%S UTC")


def _moment(spec: str) -> datetime | None:
    try:
        return datetime.fromisoformat(spec)
    except ValueError:
        return None


def _unknown(name: str) -> Exception:
    from tauraft.errors import Refused

    return Refused("unknown-job", f"there is no job {name!r}")
