"""`tauraft doctor`: runs the health checks of the members and the plugins, and prints the problems found."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

import click

from tauraft.cli import Output, pass_client, to_json
from tauraft.errors import TauraftError, Unavailable
from tauraft.hookspecs.plugin_finder import call_each, list_of
from tauraft.types import Examination, Finding, MemberHealth
from tauraft.util import waits

if TYPE_CHECKING:
    from tauraft import Client

AGAIN_S: Final = 3.0
PLUGIN_TIMEOUT_S: Final = 15.0  # longer than a call's default timeout, whose error is more informative


@click.command()
@pass_client(stale=True)
def doctor(client: Client) -> Output:
    """Check the health of every member, and suggest what to do about each problem.

    The checks cover the leader and the failure tolerance, connections in both directions, disks, clocks, versions,
    access without a key, recent losses and stalls, and whatever the installed plugins check.
    Exits with 1 if a finding is urgent.
    """
    found = _examined(client)
    findings = sorted([*found.findings, *_plugin_findings(client)], key=lambda finding: not finding.is_urgent)
    found = replace(found, findings=tuple(findings))
    lines = [_line(member) for member in found.members]
    if ages_s := [member.backup_age_s for member in found.members if member.backup_age_s is not None]:
        lines.append(f"the newest backup is {min(ages_s):,.0f} s old")
    for finding in found.findings:
        lines += ["", f"{'URGENT  ' if finding.is_urgent else ''}{finding.text}"]
        lines += [f"    {finding.advice}"] * bool(finding.advice)
    if not found.findings:
        lines += ["", "nothing is wrong"]
    return to_json(found), "\n".join(lines), int(any(finding.is_urgent for finding in found.findings))


def _examined(client: Client) -> Examination:
    """Run the cluster's health check, and repeat it once after a pause if it finds an urgent problem.

    Healthy members take a few seconds to reconnect after a start or a key change. A single check during that time would
    raise a false alarm.
    """
    found = client.examine()
    if any(finding.is_urgent for finding in found.findings):
        time.sleep(AGAIN_S)
        with suppress(Unavailable):  # the first result is better than none
            found = client.examine()
    return found


def _plugin_findings(client: Client) -> list[Finding]:
    """Run the checks of all plugins. A plugin that cannot be loaded, or whose check fails or hangs, becomes a finding."""
    findings: list[Finding] = []

    def check(tauraft_doctor: Callable[..., Any]) -> list[Finding]:
        result: Future[list[Finding]] = Future()

        def run() -> None:
            try:
                result.set_result(list_of(Finding, tauraft_doctor(client=client)))
            except BaseException as error:
                result.set_exception(error)

        # The thread is a daemon, so that a check that hangs cannot keep the command from ending.
        thread = threading.Thread(target=run, name="tauraft doctor", daemon=True)
        thread.start()
        waits.join(thread, PLUGIN_TIMEOUT_S)
        if not result.done():
            raise TimeoutError(f"the plugin's tauraft_doctor check did not finish within {PLUGIN_TIMEOUT_S:g} s")
        return result.result()

    def report(error: TauraftError) -> None:
        advice = (
            "the plugin's own checks did not run; make sure that the cluster runs the version that is installed here"
        )
        findings.append(Finding(False, str(error), advice))

    for _, found in call_each("tauraft_doctor", check, report, always_bundled=True):
        findings += found
    return findings


def _line(member: MemberHealth) -> str:
    if member.error:
        return f"{member.name}  {member.role}  no answer"
    told = [member.role, f"tauraft {member.release}", f"Python {member.python}"]
    if member.sync_ms is not None and member.free_bytes is not None:
        told.append(f"disk: {member.sync_ms:.1f} ms per write, {member.free_bytes >> 30} GiB free")
    return f"{member.name}  {'  '.join(told)}"
