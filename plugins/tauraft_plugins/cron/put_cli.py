"""The command ``tauraft cron put``, which creates a job or changes some of its options."""

from __future__ import annotations

import json
from dataclasses import replace
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final, get_args

import click

from tauraft.cli import Output, Seconds, pass_client, print_notice, to_json
from tauraft.errors import InvalidCommand, Refused
from tauraft_plugins.cron.job_options import DEFAULTS, options_of
from tauraft_plugins.cron.places import NO_PROCESS
from tauraft_plugins.cron.words import flag_of, job_in_words, value_in_words
from tauraft_primitives.cron.messages import Delivery, Gap, JobInfo, Misfire, Overlap, Policy, Repeat

if TYPE_CHECKING:
    from tauraft import Client

_OPTION_OF: Final = {flag_of(option): option for option in DEFAULTS}


def _moment(text: str) -> datetime | None:
    try:
        return datetime.fromisoformat(text)
    except ValueError:
        return None


def _read_args(text: str) -> dict[str, Any]:
    expected = """expected a JSON object, such as '{"user": 7}'"""
    try:
        found = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise click.BadParameter(f"{expected}: {error}") from None
    if not isinstance(found, dict):
        raise click.BadParameter(f"{expected}, got {text!r:.100}")
    return found


def read_time(text: str) -> datetime:
    at = _moment(text.replace(" UTC", "Z"))  # accept times as these commands print them
    if at is None or at.utcoffset() is None:
        raise click.BadParameter(f"expected a time with a UTC offset, such as 2030-01-31T09:00:00Z, got {text!r}")
    return at


@click.command()
@click.argument("name")
@click.argument("spec", required=False)
@click.option("--timezone", help="A time zone, such as Europe/Berlin. The default is UTC.")
@click.option("--function", help="The name of the function to run, if it is not NAME. Many jobs can share one.")
@click.option("--args", type=_read_args, metavar="JSON", help="A JSON object, which the function gets as tick.args.")
@click.option("--start", type=read_time, metavar="TIME", help="No run is scheduled before this ISO 8601 time.")
@click.option("--end", type=read_time, metavar="TIME", help="No run is scheduled after this ISO 8601 time.")
@click.option("--run-now", is_flag=True, help="If this creates the job, also run it once now.")
@click.option("--run-on", help="Where the job runs: leader (the default), any, all, or a process label.")
@click.option("--delivery", type=click.Choice(get_args(Delivery)), help="Whether a run that is cut off is repeated.")
@click.option("--misfire", type=click.Choice(get_args(Misfire)), help="Which missed runs are still run, late.")
@click.option("--grace", type=Seconds(), help="How many seconds late a run may start.")
@click.option("--overlap", type=click.Choice(get_args(Overlap)), help="What to do if the last run has not finished.")
@click.option("--retries", type=int, help="How many times a failed run is retried.")
@click.option("--backoff", type=Seconds(), help="Seconds before the first retry. The delay doubles with each retry.")
@click.option("--run-timeout", type=Seconds(), help="Seconds after which a run counts as failed.")
@click.option("--jitter", type=Seconds(), help="Delay each run by up to this many seconds, to spread load.")
@click.option("--gap", type=click.Choice(get_args(Gap)), help="What to do if daylight saving skips the time.")
@click.option("--repeat", type=click.Choice(get_args(Repeat)), help="What to do if daylight saving repeats the time.")
@click.option(
    "--reset",
    type=click.Choice(list(_OPTION_OF)),
    metavar="OPTION",
    multiple=True,
    help="Set an option back to its default, as in --reset run-timeout. It can be repeated.",
)
@pass_client
def put(client: Client, /, name: str, run_now: bool, reset: tuple[str, ...], **options: Any) -> Output:
    """Create the job NAME, or change its SPEC or some of its options.

    An existing job keeps whatever you omit. A new job needs a SPEC, and gets the defaults of the omitted options. For
    an option with a list of choices, the default is the first.

    SPEC is a cron expression, a shortcut such as @daily or @every 30s, or an ISO 8601 time with a UTC offset. The job
    is run by processes that have a function decorated with cluster.cron(None, name=NAME), or with the name that you
    pass to --function.
    """
    changes = _changes(options, reset)
    before = find(client, name)
    if before is None:
        if "spec" not in changes:
            raise Refused("unknown-job", f"there is no job {name!r}; to create it, pass a SPEC such as '0 3 * * *'")
        job = client.schedules.put(name, run_now=run_now, **changes)
        if "function" in changes and (stored := client.schedules.get(name)) and stored.problem == NO_PROCESS:
            print_notice(f"tauraft: warning: no running process declares the function {job.function!r} for this job")
        return {**to_json(job), "created": True, "changed": {}}, job_in_words(job)
    job = _update(client, before, changes) if changes else before
    job = replace(job, problem=before.problem, failures=before.failures, last_success=before.last_success)
    old, new = options_of(before), options_of(job)
    # Compare the texts too, because the arguments 1 and true are equal in Python.
    changed = [key for key in new if (old[key], value_in_words(old[key])) != (new[key], value_in_words(new[key]))]
    lines = [f"changed {flag_of(key)} from {value_in_words(old[key])} to {value_in_words(new[key])}" for key in changed]
    lines = lines or ["nothing changed"]
    lines += ["--run-now has no effect on an existing job; `tauraft cron trigger` runs it"] * run_now
    told = {"created": False, "changed": {key: {"from": old[key], "to": new[key]} for key in changed}}
    return {**to_json(job), **to_json(told)}, "\n".join([job_in_words(job), *lines])


def _changes(options: dict[str, Any], reset: tuple[str, ...]) -> dict[str, Any]:
    """Return the options that the command line sets or resets, as arguments for ``schedules.update``."""
    options["timeout"] = options.pop("run_timeout")
    changes = {option: value for option, value in options.items() if value is not None}
    if "spec" in changes:
        changes["spec"] = _moment(changes["spec"]) or changes["spec"]
    if both := [flag for flag in reset if _OPTION_OF[flag] in changes]:
        raise click.UsageError(f"pass either --{both[0]} or --reset {both[0]}, not both; nothing changed")
    return changes | {_OPTION_OF[flag]: DEFAULTS[_OPTION_OF[flag]] for flag in reset}


def _update(client: Client, before: JobInfo, changes: dict[str, Any]) -> JobInfo:
    try:
        return client.schedules.update(before.name, **changes)
    except InvalidCommand:
        # Below cluster level 4 a job can only be replaced as a whole. If the changes themselves need that level, this
        # call raises the error again.
        return client.schedules.put(before.name, **options_of(before) | changes)


def find(client: Client, name: str) -> JobInfo | None:
    """Return a job with its options, even from a member of tauraft 0.4.0 or earlier, whose answers lack them."""
    job = client.schedules.get(name)
    if job is None or job.options is not None:
        return job
    rows = client.browse("tauraft_cron_jobs", under=(name,), limit=1).items
    if not rows or rows[0]["version"] != job.version:  # ``browse`` reads the node's own state, which may be behind
        raise Refused("job-changed", f"job {name!r} was changed a moment ago; nothing was done, so try again")
    return replace(job, options=Policy(**rows[0]["policy"]))
