"""The check that `tauraft doctor` runs for cron: it reports the jobs that are not succeeding or have no process.

No finding is urgent. Operators make upgrades depend on the exit code, and a broken job says nothing about whether the
cluster can spare a member. The upgrade may even be what repairs the job.

The query ``FindTrouble`` finds the jobs. If an authorization hook forbids it, the check reads the first rows of the
tables.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from tauraft.cli import fetch_all, fetch_rows
from tauraft.errors import Refused, TauraftError
from tauraft.types import Finding
from tauraft_plugins.cron.places import LONGEST, NO_PROCESS, Row, label_of, served
from tauraft_plugins.cron.trouble import TABLES, trouble_in_rows
from tauraft_primitives.cron.messages import FindTrouble, Trouble

if TYPE_CHECKING:
    from tauraft import Client

MAX_NAMED: Final = 10
MAX_READ: Final = 2_000
MAX_LOOKUPS: Final = 100  # how many rows are read one by one, and how many are read at each end of a backlog


def check(client: Client) -> Iterator[Finding]:
    # An error means that the cluster does not run the cron plugin, or that no member answers, which another check
    # reports.
    with suppress(TauraftError):
        try:
            trouble = client.query(FindTrouble(MAX_NAMED, MAX_READ), consistency="stale")  # needs no leader
        except Refused:  # a hook forbids the query
            trouble = _trouble_in_tables(client)
        yield from _findings(trouble)


def read(client: Client, table: str, most: int | None = 1, **options: Any) -> list[Row]:
    """Return up to ``most`` rows of one of cron's tables."""
    return fetch_all(fetch_rows(client, f"tauraft_cron_{table}", longest=LONGEST, **options), most)[0]


def _trouble_in_tables(client: Client) -> Trouble:
    """Work out the answer to ``FindTrouble`` from cron's tables."""
    tables = {table: read(client, table, MAX_READ) for table in TABLES}
    available = served(read(client, "crews_of", None), read(client, "members", None))
    for function in tables["functions"][:MAX_LOOKUPS] if len(tables["backlog"]) == MAX_READ else ():
        for reverse in (False, True):  # the backlog is sorted by ``run_on``
            tables["backlog"] += read(client, "backlog", MAX_LOOKUPS, under=(function["key"],), reverse=reverse)
    for name in sorted({row["key"] for row in tables["stuck"]} - {row["key"] for row in tables["jobs"]})[:MAX_LOOKUPS]:
        tables["jobs"] += read(client, "jobs", under=(name,))
    for named in trouble_in_rows(tables, available, MAX_NAMED, MAX_READ).failing.first:
        tables["health"] += read(client, "health", under=(named.name,))
    # A job has no row in ``health`` if its last run ended below cluster level 4. The listing uses its history instead.
    with suppress(TauraftError):  # the listing needs a leader
        tables["health"] += [
            {"key": job.name, "problem": job.problem, "failures": job.failures}
            for job in client.schedules.list(limit=MAX_READ)
            if job.problem not in (None, NO_PROCESS)
        ]
    return trouble_in_rows(tables, available, MAX_NAMED, MAX_READ)


def _findings(trouble: Trouble) -> Iterator[Finding]:
    if jobs := trouble.idle_jobs.first:
        named = [
            _with_notes(job.name, _needs(job.run_on), job.declarer and f"declared by {job.declarer}") for job in jobs
        ]
        yield Finding(
            False,
            f"no process runs these cron jobs: {_some(named, trouble.idle_jobs.count, trouble.is_complete)}",
            "start the program that defines their functions, or remove an obsolete job with `tauraft cron delete NAME`",
        )
    if total := len(trouble.idle_functions) + trouble.idle_labels.count:
        named = [
            f"{name} ({count:,} schedule{'s' * (count != 1)})" for name, count in sorted(trouble.idle_functions.items())
        ]
        named += [_with_notes(job.function, _needs(job.run_on)) for job in trouble.idle_labels.first]
        yield Finding(
            False,
            f"no process runs the cron schedules of these functions: {_some(named, total, trouble.is_complete)}",
            "start the program that declares them with cluster.cron(None, name=...); `tauraft cron list` shows the "
            "schedules",
        )
    if jobs := trouble.failing.first:
        named = [_with_notes(job.name, job.problem) for job in jobs]
        yield Finding(
            False,
            f"these cron jobs are not succeeding: {_some(named, trouble.failing.count, trouble.is_complete)}",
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
