"""`tauraft cron run` and `tauraft cron check`, which run a crontab once for the whole cluster, and check its file."""

from __future__ import annotations

import os
import signal
import time  # noqa: TID251 - only for the host's time zone
from collections.abc import Callable
from pathlib import Path
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any, Final

import click

from tauraft.cli import Seconds, Target, http_options, long_running, pass_target, print_notice

if TYPE_CHECKING:
    from tauraft_plugins.cron.crontab.parser import Entry

MAX_FILE_BYTES: Final = 1 << 20
MAX_NAME_BYTES: Final = 255


def _file_options(command: Callable[..., Any]) -> Callable[..., Any]:
    for option in (
        click.option("--keep-env", is_flag=True, help="Pass this process's variables, such as PATH, to the commands."),
        click.option(
            "--system/--no-system",
            default=None,
            help="Whether a user name precedes each command, as is assumed for /etc/crontab and files in cron.d.",
        ),
        click.option("--name", help="The crontab's name, which must be the same on all hosts. [the file's name]"),
        click.argument("file", type=click.Path(dir_okay=False, path_type=Path)),
    ):
        command = option(command)
    return command


@click.command()
@_file_options
@pass_target
def check(target: Target, file: Path, name: str | None, system: bool | None, keep_env: bool) -> None:
    """Check the crontab FILE and print its jobs, without a cluster and without running anything."""
    from tauraft_plugins.cron.crontab.matching import match_jobs

    name = _name_of(file, name)
    entries = _load(file, system, keep_env, will_run=False)
    jobs = [(match.name, match.entry) for match in match_jobs(name, entries)]
    fields = ("line", "spec", "timezone", "user", "command", "stdin", "variables")
    described = [{"name": job, **{field: getattr(entry, field) for field in fields}} for job, entry in jobs]
    target.show({"jobs": described}, "\n".join(_in_words(*job) for job in jobs) or "the crontab has no jobs")


@click.command()
@_file_options
@click.option(
    "--delivery",
    type=click.Choice(["at_most_once", "at_least_once"]),
    default="at_most_once",
    help="at_least_once repeats a run whose host fails. [at_most_once]",
)
@click.option(
    "--overlap",
    type=click.Choice(["forbid", "allow", "queue_one", "replace"]),
    default="forbid",
    help="What happens if a line's previous run has not finished. [forbid]",
)
@click.option("--run-timeout", type=Seconds(), default=None, help="Seconds after which a command is terminated.")
@click.option("--listen", multiple=True, help="IP:PORT to listen on, as for `tauraft up`.")
@click.option("--peer", "peers", multiple=True, help="HOST:PORT of another node; may be repeated.")
@click.option("--expect", type=click.IntRange(1), help="The minimum number of nodes that form a new cluster.")
@http_options
@pass_target
def run(target: Target, /, file: Path, name: str | None, system: bool | None, keep_env: bool, **options: Any) -> None:
    """Run the crontab FILE. If several hosts run it, each line runs on one of them.

    The process is a node of the cluster, or uses the node that already runs on this host. With --address, it is a
    client. SIGHUP reloads the file. SIGTERM or SIGINT shuts it down gracefully.
    """
    from tauraft.handle import Tasks
    from tauraft_plugins.cron.crontab.commands import RunningCommands, own_environment
    from tauraft_plugins.cron.crontab.jobs import CrontabJobs
    from tauraft_plugins.cron.crontab.names import prefix_of
    from tauraft_primitives.cron.messages import Policy

    name = _name_of(file, name)
    entries = _load(file, system, keep_env, will_run=True)
    reloads = SimpleQueue[None]()  # its ``put`` is safe in a signal handler
    signal.signal(signal.SIGHUP, lambda number, frame: reloads.put(None))
    policy = Policy("any", options.pop("delivery"), overlap=options.pop("overlap"), timeout=options.pop("run_timeout"))
    running = RunningCommands()
    with long_running(target, "tauraft cron run", interrupt=running.terminate, **options) as cluster:
        jobs = CrontabJobs(cluster.start(), name, file, policy, own_environment() if keep_env else {}, running)
        jobs.apply(entries)
        Tasks().start(jobs.follow, reloads, lambda: _reload(file, system, keep_env))
        members = len(cluster.status().members)
        where = "1 member" if members == 1 else f"{members} members"
        print_notice(f"tauraft: running {file} as {prefix_of(name)}* in {cluster.namespace}, which has {where}")


def _name_of(file: Path, name: str | None) -> str:
    if not file.exists():
        raise click.UsageError(f"the file {file} does not exist")
    if name is None and (not file.is_file() or file.absolute().is_relative_to("/dev")):
        raise click.UsageError(f"{file} is not a regular file, so pass --name to name the crontab")
    name = file.name if name is None else name
    if "/" in name or not name.isprintable() or not 0 < len(name.encode()) <= MAX_NAME_BYTES:
        raise click.UsageError(f"--name must have 1 to {MAX_NAME_BYTES} printable bytes and no /, got {name!r}")
    return name


def _load(file: Path, system: bool | None, keep_env: bool, *, will_run: bool) -> list[Entry]:
    """Read the crontab, print its warnings and return its entries. Raise ``InvalidArgument`` with all its errors.

    If the jobs will not run, the file may be meant for other hosts, so a problem with this host is only a warning.
    """
    from tauraft.errors import InvalidArgument
    from tauraft.handle import Supervisor
    from tauraft_plugins.cron.crontab.commands import host_problems, own_environment, possible_users
    from tauraft_plugins.cron.crontab.names import similar_names
    from tauraft_plugins.cron.crontab.parser import parse

    Supervisor.check_platform("running or checking a crontab")
    with file.open("rb") as opened:
        content = opened.read(MAX_FILE_BYTES + 1)
    if len(content) > MAX_FILE_BYTES:
        raise InvalidArgument(f"{file} has over 1 MiB, which is too much for a crontab", option="file")
    path = Path(os.path.abspath(file))
    if system is None and (path.parent.name == "cron.d" or path.parts[-2:] == ("etc", "crontab")):
        system = True
    crontab = parse(content, has_users=bool(system), host_offsets_s=(-time.timezone, -time.altzone))
    entries, errors, warnings = crontab.entries, crontab.errors, crontab.warnings
    inherited = own_environment() if keep_env else {}
    (errors if will_run else warnings).extend(host_problems(entries))
    if system is None:
        errors.extend(possible_users(entries, inherited))
    warnings.extend(similar_names(entries))
    if errors:
        lines = [f"{file}:{error.line}: {error.text}" for error in sorted(errors)]
        raise InvalidArgument("\n".join([f"{file} cannot be used:", *lines]), option="file")
    for warning in sorted(warnings):
        print_notice(f"{file}:{warning.line}: warning: {warning.text}")
    return entries


def _reload(file: Path, system: bool | None, keep_env: bool) -> list[Entry]:
    if not file.is_file():  # a pipe would now be empty, which would delete all jobs
        raise OSError(f"{file} is missing or is not a regular file")
    return _load(file, system, keep_env, will_run=True)


def _in_words(job: str, entry: Entry) -> str:
    user = "" if entry.user is None else f", as {entry.user}"
    stdin = f"\n    with the input {entry.stdin!r}" if entry.stdin else ""
    zone = f" {entry.timezone}" if entry.uses_zone else ""
    return f"{job}: line {entry.line}, {entry.spec}{zone}{user}\n    {entry.command}{stdin}"
