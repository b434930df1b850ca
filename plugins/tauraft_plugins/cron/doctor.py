"""The check that `tauraft doctor` runs for cron: it reports the jobs that are not succeeding or have no process.

No finding is urgent. Operators make upgrades depend on the exit code, and a broken job says nothing about whether the
cluster can spare a member. The upgrade may even be what repairs the job.

The check reads at most ``MAX_READ`` rows of each table that grows with the number of jobs. Beyond those, it finds the
jobs that have a problem through the indexes ``failing``, ``stuck`` and ``backlog``.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

from tauraft.cli import fetch_all, fetch_rows
from tauraft.errors import Refused, TauraftError
from tauraft.types import Finding
from tauraft_plugins.cron.places import LONGEST, NO_PROCESS, Row, declarer_of, label_of, place_of, served

if TYPE_CHECKING:
    from tauraft import Client

MAX_NAMED: Final = 10
MAX_READ: Final = 2_000
MAX_LOOKUPS: Final = 100  # how many rows are read one by one, and how many are read at each end of a backlog


def check(client: Client) -> Iterator[Finding]:
    # An error means that the cluster does not run the cron plugin, or that no member answers, which another check
    # reports.
    with suppress(TauraftError):
        available = served_by_processes(client)
        yield from _jobs_without_process(client, available)
        yield from _functions_without_process(client, available)
        yield from _failing_jobs(client)


def served_by_processes(client: Client) -> set[tuple[str, str]]:
    """Return each (function, place) pair for which a process is registered."""
    return served(read(client, "crews_of", None), read(client, "members", None))


def read(client: Client, table: str, most: int | None = 1, **options: Any) -> list[Row]:
    """Return up to ``most`` rows of one of cron's tables. A table that the member does not have counts as empty."""
    try:
        return fetch_all(fetch_rows(client, f"tauraft_cron_{table}", longest=LONGEST, **options), most)[0]
    except Refused as refused:
        if refused.code != "no-such-table":
            raise
        return []


def _jobs_without_process(client: Client, available: set[tuple[str, str]]) -> Iterator[Finding]:
    """Report the jobs whose function was renamed or removed, or whose program is not running."""
    jobs = {job["key"]: job for job in read(client, "jobs", MAX_READ)}
    is_complete = len(jobs) < MAX_READ
    waiting = (row["key"] for row in read(client, "stuck", MAX_READ) if row["key"] not in jobs)
    for name in list(islice(waiting, MAX_LOOKUPS)):
        jobs.update((name, job) for job in read(client, "jobs", under=(name,)))
    idle = [
        _with_notes(name, _needs(job["policy"]["run_on"]), declarer_of(job) and f"declared by {declarer_of(job)}")
        for name, job in jobs.items()
        if (name, place_of(job["policy"]["run_on"])) not in available
    ]
    if idle:
        yield Finding(
            False,
            f"no process runs these cron jobs: {_some(idle, len(idle), is_complete)}",
            "start the program that defines their functions, or remove an obsolete job with `tauraft cron delete NAME`",
        )


def _functions_without_process(client: Client, available: set[tuple[str, str]]) -> Iterator[Finding]:
    """Report the functions that schedules name, but that no process with the right label declares."""
    functions = {row["key"]: row["schedules"] for row in read(client, "functions", MAX_READ)}
    declared = [name for name in functions if (name, "") in available]
    idle = [
        f"{name} ({count:,} schedule{'s' * (count != 1)})"
        for name, count in functions.items()
        if (name, "") not in available
    ]
    # No table lists the labels that a function's schedules need. Beyond the first schedules, a label that no process
    # has is therefore found when a run waits for it.
    wanted = {(row["plan"]["function"], row["policy"]["run_on"]) for row in read(client, "schedules", MAX_READ)}
    backlog = read(client, "backlog", MAX_READ)
    for name in declared[:MAX_LOOKUPS] if len(backlog) == MAX_READ else ():
        for reverse in (False, True):
            backlog += read(client, "backlog", MAX_LOOKUPS, under=(name,), reverse=reverse)
    wanted |= {(row["key_0"], row["key_1"]) for row in backlog}
    idle += [
        _with_notes(name, _needs(run_on))
        for name, run_on in sorted(wanted)
        if (name, "") in available and (name, place_of(run_on)) not in available
    ]
    if idle:
        yield Finding(
            False,
            f"no process runs the cron schedules of these functions: {_some(idle, len(idle), len(functions) < MAX_READ)}",
            "start the program that declares them with cluster.cron(None, name=...); `tauraft cron list` shows the "
            "schedules",
        )


def _failing_jobs(client: Client) -> Iterator[Finding]:
    """Report the jobs with a run that failed, timed out, was cut off or was skipped since their last success."""
    # The jobs with a function of their own sort first, and must not be hidden by thousands of schedules.
    own = read(client, "failing", MAX_READ, under=("",), reverse=True)
    shared = [row for row in read(client, "failing", MAX_READ, reverse=True) if row["key_0"]]
    names = [row["key_2"] for row in (*own, *sorted(shared, key=lambda row: -row["key_1"]))]
    problems = {name: row["problem"] for name in names[:MAX_NAMED] for row in read(client, "health", under=(name,))}
    count, listed = len(names), set(names)
    # A job has no row in ``failing`` if its last run ended below cluster level 4. The query uses its history instead.
    for job in client.schedules.list(limit=MAX_READ):
        if job.problem not in (None, NO_PROCESS) and job.name not in listed:
            problems[job.name] = job.problem
            count += len(own) < MAX_READ and len(shared) < MAX_READ
    if problems:
        named = [_with_notes(name, problem) for name, problem in problems.items()]
        yield Finding(
            False,
            f"these cron jobs are not succeeding: {_some(named, count, max(len(own), len(shared)) < MAX_READ)}",
            "`tauraft cron history NAME` shows a job's runs and their errors",
        )


def _needs(run_on: str) -> str:
    return label_of(run_on) and f"needs the label {run_on!r}"


def _with_notes(name: str, *notes: str) -> str:
    return f"{name} ({'; '.join(filter(None, notes))})" if any(notes) else name


def _some(items: Sequence[str], count: int, is_complete: bool) -> str:
    """List the first of ``items``, and say how many of ``count`` are left out."""
    rest = f" and {'' if is_complete else 'at least '}{count - MAX_NAMED:,} more" if count > MAX_NAMED else ""
    return ", ".join(items[:MAX_NAMED]) + rest
