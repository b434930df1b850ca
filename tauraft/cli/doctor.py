"""`tauraft doctor`: every member is asked how it is, and each finding says what to do."""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import replace
from typing import TYPE_CHECKING, Final

import click

from tauraft.cli import Output, pass_client, to_json
from tauraft.cli.cron import jobs_without_process
from tauraft.errors import TauraftError
from tauraft.types import Examination, Finding, MemberHealth

if TYPE_CHECKING:
    from tauraft import Client

MAX_NAMED: Final = 10  # jobs
AGAIN_S: Final = 3.0


@click.command()
@pass_client(stale=True)
def doctor(client: Client) -> Output:
    """Ask every member how it is, and say what to do.

    Looked at are: who leads, and how many voters may fail; connections, both ways; disks, clocks, releases and plugins; and whether
    peers without a key are kept out. Exit code 1: something is urgent.
    """
    found = _examined(client)
    found = replace(found, findings=(*found.findings, *_of_jobs(client)))
    lines = [_line(member) for member in found.members]
    for finding in found.findings:
        lines += ["", f"{'URGENT  ' if finding.is_urgent else ''}{finding.text}"]
        lines += [f"    {finding.advice}"] * bool(finding.advice)
    if not found.findings:
        lines += ["", "nothing is wrong"]
    return to_json(found), "\n".join(lines), int(any(finding.is_urgent for finding in found.findings))


def _examined(client: Client) -> Examination:
    """What is urgent is looked at twice: for some seconds after a start or a change of keys, members connect anew, and all is well."""
    found = client.examine()
    if any(finding.is_urgent for finding in found.findings):
        time.sleep(AGAIN_S)
        found = client.examine()
    return found


def _of_jobs(client: Client) -> Iterator[Finding]:
    try:
        idle = [f"{name} ({who})" if who else name for name, who in sorted(jobs_without_process(client).items())]
    except TauraftError:
        return  # no member answers: that is among the findings already, or the cluster has no cron
    if idle:
        named = ", ".join(idle[:MAX_NAMED]) + (f" and {len(idle) - MAX_NAMED} more" if len(idle) > MAX_NAMED else "")
        yield Finding(
            False,
            f"no process runs these cron jobs: {named}",
            "start the program that has their functions; a job that is not needed any more: `tauraft cron delete NAME`",
        )


def _line(member: MemberHealth) -> str:
    if member.error:
        return f"{member.name}  {member.role}  no answer"
    told = [member.role, f"tauraft {member.release}", f"Python {member.python}"]
    if member.sync_ms is not None and member.free_bytes is not None:
        told.append(f"disk: {member.sync_ms:.1f} ms a write, {member.free_bytes >> 30} GiB free")
    return f"{member.name}  {'  '.join(told)}"
