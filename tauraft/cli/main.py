"""The root command: options that all commands share, loading of commands when they are needed, and exit codes for errors.

Exit: 0 done; 1 refused, or not there; 2 usage; 3 unavailable or unknown outcome; 4 wrong key, data directory
or plugin; 124 a wait timed out; `lock run`: the command's own, 125 if the lock was lost.
An error is one sentence, or with ``--json`` one object on stderr; never a traceback.
"""

from __future__ import annotations

import atexit
import gc
import logging
import os
import sys
from collections.abc import Sequence
from functools import partial
from typing import Any

import click

from tauraft.cli.groups import LazyGroup
from tauraft.cli.output import AS_JSON, discard_output, print_error, warnings_shown
from tauraft.cli.target import global_options
from tauraft.typed import listed

# The built-in commands, each with where it is defined and its summary. `tauraft --help` imports none of them.
COMMANDS = {
    "up": ("tauraft.cli.up:up", "Run a node of a namespace until told to stop."),
    "status": ("tauraft.cli.cluster:status", "What the node knows of its cluster."),
    "metrics": ("tauraft.cli.cluster:metrics", "What the node measures, for Prometheus."),
    "doctor": ("tauraft.cli.doctor:doctor", "Ask every member how it is, and say what to do."),
    "debug": ("tauraft.cli.debug:debug", "Write a file for a bug report, without names and values."),
    "members": ("tauraft.cli.cluster:members", "Who belongs to the cluster."),
    "remove-member": ("tauraft.cli.cluster:remove_member", "Take a member out of the cluster."),
    "transfer-leadership": ("tauraft.cli.cluster:transfer_leadership", "Have another member lead."),
    "resume-plugin": ("tauraft.cli.cluster:resume_plugin", "Let a suspended plugin run again."),
    "retire-plugin": ("tauraft.cli.cluster:retire_plugin", "Drop a plugin with its data, to go on without it."),
    "snapshot": ("tauraft.cli.cluster:snapshot", "Have the node write a snapshot now."),
    "backup": ("tauraft.cli.ways_back:backup", "Write the whole state to a file."),
    "restore": ("tauraft.cli.ways_back:restore", "Begin a new cluster from a backup."),
    "recover": ("tauraft.cli.ways_back:recover", "Begin a new cluster from this disk, when most members are lost."),
    "migrate": ("tauraft.cli.ways_back:migrate", "Go on with the data of the first release."),
    "set-aside": ("tauraft.cli.ways_back:set_aside", "Put this node's data aside, to join as a new member."),
    "adopt": ("tauraft.cli.ways_back:adopt", "Let this machine run the node of a disk that was moved here."),
    "heal": ("tauraft.cli.heal:heal", "Keep one of two clusters of one name that both have data."),
    "key": ("tauraft.cli.key:key", "Make keys for members, operators and clients, and see which are in use."),
    "explain": ("tauraft.cli.explain:explain", "Why something is as it is, and what will change it."),
    "sql": ("tauraft.cli.cluster:sql", "Query the cluster's state and history."),
    "new-plugin": ("tauraft.cli.new_plugin:new_plugin", "Write a package with a state machine of your own."),
    "twin": ("tauraft.cli.twin:twin", "Generate the sync version of an async handle."),
    "demo": ("tauraft.cli.demo:demo", "Three nodes on this machine, one killed, nothing lost."),
}


@click.group(cls=LazyGroup, built_in=COMMANDS, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(package_name="tauraft", message="tauraft %(version)s")
@partial(global_options, of_root=True)
@click.pass_context
def root(context: click.Context, /, **options: Any) -> None:
    """Coordination inside your own processes: a replicated cluster, locks, KV and more."""
    if not options["addresses"] and os.environ.get("TAURAFT_ADDRESSES"):
        options["addresses"] = listed(os.environ["TAURAFT_ADDRESSES"])
    context.obj = {name: value for name, value in options.items() if value is not None}
    context.meta[AS_JSON] = bool(options["as_json"])
    if context.invoked_subcommand not in COMMANDS:
        context.with_resource(warnings_shown())


def exit_code(error: Exception) -> int:
    """The exit code of an error, as this module's first lines have it."""
    from tauraft import errors

    match error:
        case errors.WaitTimeout():
            return 124
        case errors.WrongKey() | errors.DataDirectoryError() | errors.PluginMissing():
            return 4
        case errors.Unavailable() | errors.SplitBrain() | errors.Shutdown() | errors.LockLost():
            return 3
        case errors.InvalidArgument():
            return 2
        case _:
            return 1


def main(arguments: Sequence[str] | None = None) -> None:
    """Entry point. Ends the process with the documented exit code."""
    arguments = list(sys.argv[1:] if arguments is None else arguments)
    before_command = arguments[: arguments.index("--")] if "--" in arguments else arguments
    as_json = "--json" in before_command
    logging.getLogger("tauraft").addHandler(logging.NullHandler())  # commands print their own errors
    # Else Python looks through all modules for garbage as it ends, three times: a tenth of what `tauraft status` takes.
    atexit.register(gc.freeze)
    try:
        code = root.main(arguments, prog_name="tauraft", standalone_mode=False)
        if not isinstance(code, int | None):  # of a plugin's command; a coroutine has not run
            from tauraft.engine.background import must_have_run

            must_have_run(code)
    except click.exceptions.Abort:
        print_error("interrupted", "interrupted", "unknown", as_json)
        sys.exit(130)
    except click.ClickException as error:
        context = error.ctx if isinstance(error, click.UsageError) else None
        message = error.format_message()
        if context is not None:
            message += f"{'' if message.endswith(('.', '?', '?)')) else '.'} See `{context.command_path} --help`."
        print_error("usage", message, "not-applied", as_json)
        sys.exit(2)
    except Exception as error:
        from tauraft.errors import TauraftError

        if isinstance(error, BrokenPipeError):
            # The reader of our output has ended, as `head` does.
            discard_output(sys.stdout)
            sys.exit(1)
        if not isinstance(error, (TauraftError, TypeError, ValueError, OSError)):
            if not as_json:
                raise  # a bug: show its traceback
            print_error("internal", f"{type(error).__name__}: {error}", "unknown", as_json)
            sys.exit(1)
        if isinstance(error, OSError) and not isinstance(error, TauraftError):  # ``WaitTimeout`` is a ``TimeoutError``
            print_error("os-error", str(error), "unknown", as_json)
            sys.exit(1)
        name = error.code if isinstance(error, TauraftError) else "invalid-argument"
        outcome = error.outcome if isinstance(error, TauraftError) else "not-applied"
        print_error(name, str(error), outcome, as_json)
        sys.exit(exit_code(error) if isinstance(error, TauraftError) else 2)
    sys.exit(code if isinstance(code, int) else 0)
