"""The check that `tauraft doctor` runs for cron: it reports jobs that no process runs."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final

from tauraft.cli import fetch_all, fetch_rows
from tauraft.errors import TauraftError
from tauraft.types import Finding, Owner

if TYPE_CHECKING:
    from tauraft import Client

MAX_NAMED: Final = 10


def check(client: Client) -> Iterator[Finding]:
    try:
        idle = [f"{name} ({who})" if who else name for name, who in sorted(jobs_without_process(client).items())]
    except TauraftError:
        # Either the cluster does not run the cron plugin, or no member answers, which another check reports.
        return
    if idle:
        named = ", ".join(idle[:MAX_NAMED]) + (f" and {len(idle) - MAX_NAMED} more" if len(idle) > MAX_NAMED else "")
        yield Finding(
            False,
            f"no process runs these cron jobs: {named}",
            "start the program that defines their functions, or remove an obsolete job with `tauraft cron delete NAME`",
        )


def jobs_without_process(client: Client) -> dict[str, str]:
    """Return the jobs that no process is registered to run, each with a note on who declared it (empty if unknown).

    A job has no process when its function was renamed or removed, or when its program is not running.
    """
    served = {row["key_0"] for row in _rows(client, "tauraft_cron_crews_of")}
    found: dict[str, str] = {}
    for job in _rows(client, "tauraft_cron_jobs"):
        if job["key"] not in served:
            who = job.get("who") or {}
            found[job["key"]] = f"declared by {Owner(**who)}" if who.get("host") else ""
    return found


def _rows(client: Client, table: str) -> list[Mapping[str, Any]]:
    return fetch_all(fetch_rows(client, table, longest=512))[0]
