"""The root command: options that all commands share, loading of commands when they are needed, and exit codes for errors.

Exit: 0 done; 1 refused, or not there; 2 usage; 3 unavailable or unknown outcome; 4 wrong key, data directory
or plugin; 124 a wait timed out; `lock run`: the command's own, 125 if the lock was lost.
An error is one sentence, or with ``--json`` one object on stderr; never a traceback.
"""

from __future__ import annotations

import atexit
import gc
import importlib
import json
import logging
import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import fields
from functools import partial, wraps
from typing import TYPE_CHECKING, Any, TextIO, TypeAlias

import click

from tauraft.records import dataclass
from tauraft.typed import clean, listed, seconds

if TYPE_CHECKING:
    from tauraft import Client as Client
else:
    Client = Any  # only for annotations: `--help` need not load it

# Where each command is. `tauraft --help` imports none of them.
COMMANDS = {
    "up": ("tauraft.cli.up:up", "Run a node of a namespace until told to stop."),
    "status": ("tauraft.cli.cluster:status", "What the node knows of its cluster."),
    "metrics": ("tauraft.cli.cluster:metrics", "What the node measures, for Prometheus."),
    "console": ("tauraft.cli.console:console", "Open the cluster's console in a browser, signed in."),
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
    "kv": ("tauraft.cli.kv:kv", "Put, get, delete and list keys."),
    "lock": ("tauraft.cli.lock:lock", "Run a command under a lock, see who holds one, or break it."),
    "election": ("tauraft.cli.election:election", "See who leads, or run a command while leading."),
    "barrier": ("tauraft.cli.barrier:barrier", "Gates, latches, double and cyclic barriers."),
    "group": ("tauraft.cli.group:group", "Who is in a group, and who has which partition."),
    "explain": ("tauraft.cli.explain:explain", "Why something is as it is, and what will change it."),
    "queue": ("tauraft.cli.queue:queue", "Put items, look at a queue, and see to its dead ones."),
    "cron": ("tauraft.cli.cron:cron", "See jobs and their ticks; put, pause, trigger and delete jobs."),
    "counter": ("tauraft.cli.counter:counter", "Add to a counter, or read it."),
    "sql": ("tauraft.cli.cluster:sql", "Query the cluster's state and history."),
    "new-plugin": ("tauraft.cli.new_plugin:new_plugin", "Write a package with a state machine of your own."),
    "twin": ("tauraft.cli.twin:twin", "Generate the sync version of an async handle."),
    "demo": ("tauraft.cli.demo:demo", "Three nodes on this machine, one killed, nothing lost."),
}


class Seconds(click.FloatRange):
    """A duration: ``90``, ``90s``, ``1.5m``."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        try:
            value = seconds(value) if isinstance(value, str) else value
        except ValueError as error:
            self.fail(str(error), param, ctx)
        return super().convert(value, param, ctx)


DEFAULT_TIMEOUT_S = 10.0
Output: TypeAlias = tuple[dict[str, Any], str | bytes] | tuple[dict[str, Any], str | bytes, int]


@dataclass(frozen=True, slots=True)
class Target:
    """Which cluster a command is for, and how it prints."""

    namespace: str | None = None
    data_dir: str | None = None
    addresses: tuple[str, ...] = ()
    key_file: str | None = None
    wait_timeout: float | None = None  # how long to wait for a lock and the like; None: for ever
    as_json: bool = False
    stale: bool = False

    @property
    def timeout(self) -> float:
        """How long anything else may take."""
        return self.wait_timeout or DEFAULT_TIMEOUT_S

    def required_namespace(self) -> str:
        if not self.namespace:
            raise click.UsageError("name the cluster: -n /raft/NAME, or set TAURAFT_NAMESPACE")
        return clean(self.namespace)

    def keys(self) -> dict[str, Any]:
        """The option for ``--key-file``. Without it, the environment or tauraft.toml may have one."""
        return {} if self.key_file is None else {"key_file": self.key_file}

    @contextmanager
    def client(self, *, stale: bool = False, waits: bool = False) -> Iterator[Client]:
        """A started client. Raises ``NoLeader`` if it reaches no cluster in ``timeout``.

        ``stale``: also without a leader; the node answers from its own state. ``waits``: the command waits for something, and
        however short ``--timeout`` is, there is time to connect.
        """
        import tauraft

        timeout = max(self.timeout, DEFAULT_TIMEOUT_S) if waits else self.timeout
        client = tauraft.Client(
            self.required_namespace(),
            self.addresses,
            data_dir=self.data_dir,
            **self.keys(),
            stale=stale or self.stale,
            timeout=min(timeout, 60.0),
            label="tauraft cli",
        )
        client.start(timeout=timeout)
        try:
            yield client
        finally:
            client.close()

    def ask_node(self, method: str) -> Any:
        """What this host's node answers at once to a call without arguments. None: it does not, or another one is to be asked."""
        from tauraft.client.one_call import ask_node
        from tauraft.config import client_options
        from tauraft.storage.data_dir import default_data_directory

        namespace = self.required_namespace()
        options = client_options(namespace, {"data_dir": self.data_dir} if self.data_dir else {})
        if self.addresses or options.addresses:
            return None
        directory = options.data_dir or default_data_directory(namespace)
        return ask_node(directory, namespace, method, "tauraft cli", self.timeout)

    def show(self, value: dict[str, Any], text: str | bytes) -> None:
        click.echo(json.dumps(value) if self.as_json else text)


def shared_options(function: Any, *, of_root: bool = False) -> Any:
    """The options that become a ``Target``. They may stand before a command or after it; those after it win over the others."""
    for option in (
        click.option("--json", "as_json", is_flag=True, default=None, help="One JSON object on stdout."),
        click.option(
            "--stale", is_flag=True, default=None, help="Read what the node has, also while there is no leader."
        ),
        click.option("--timeout", "wait_timeout", type=Seconds(0, min_open=True), help="Seconds; 10 by default."),
        click.option("--key-file", help="File with the shared key (`tauraft key new`)."),
        click.option("--address", "addresses", multiple=True, help="A node's HOST:PORT; may be repeated."),
        click.option(
            "--data-dir", envvar="TAURAFT_DATA_DIR" if of_root else None, help="The node's data directory on this host."
        ),
        click.option(
            "-n",
            "--namespace",
            envvar="TAURAFT_NAMESPACE" if of_root else None,
            help="The cluster: /raft/NAME. [TAURAFT_NAMESPACE]",
        ),
    ):
        function = option(function)
    return function


def targeted(function: Any) -> Any:
    """Decorate a command that takes a ``Target``: it gets all options of ``shared_options``."""

    @shared_options
    @click.pass_context
    @wraps(function)
    def command(context: click.Context, /, *arguments: Any, **options: Any) -> Any:
        said = dict(context.find_root().obj or {})
        for field in fields(Target):
            value = options.pop(field.name)
            if value:
                said[field.name] = value
        context.find_root().meta["tauraft.as_json"] = said.get("as_json", False)
        return function(Target(**said), *arguments, **options)

    return command


def asking(function: Any, *, stale: bool = False) -> Any:
    """Decorate a command that takes a started client, and returns what to print: an object for ``--json``, a text, and an exit code unless
    it is 0.

    ``stale``: it also works without a leader.
    """

    @targeted
    @wraps(function)
    def command(target: Target, *arguments: Any, **options: Any) -> int:
        with target.client(stale=stale) as client:
            value, text, *code = function(client, *arguments, **options)
        target.show(value, text)
        return code[0] if code else 0

    return command


class LazyGroup(click.Group):
    """The commands of the table above, and those of installed plugins (``tauraft_cli``), which are loaded only if needed."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return [*COMMANDS, *sorted(self._of_plugins())]

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in COMMANDS:
            return self._of_plugins().get(cmd_name)
        module, _, name = COMMANDS[cmd_name][0].partition(":")
        found: click.Command = getattr(importlib.import_module(module), name)
        return found

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Commands"):
            formatter.write_dl([(name, help_text) for name, (_, help_text) in COMMANDS.items()])
        from tauraft.errors import TauraftError

        try:
            theirs = sorted(self._of_plugins().items())
        except TauraftError as error:  # the help must work even if a plugin does not
            formatter.write_paragraph()
            formatter.write_text(f"The commands of plugins are missing here: {error}")
            return
        if theirs:
            with formatter.section("Commands of plugins"):
                formatter.write_dl([(name, command.get_short_help_str(limit=80)) for name, command in theirs])

    def _of_plugins(self) -> dict[str, click.Command]:
        from tauraft.errors import InvalidOption
        from tauraft.plugin_finder import find_plugins

        theirs = click.Group()
        find_plugins(with_own=False).hooks.tauraft_cli(group=theirs)
        taken = sorted(COMMANDS.keys() & theirs.commands.keys())
        if taken:
            raise InvalidOption(
                f"a plugin brings the command {taken[0]!r} (tauraft_cli), which is tauraft's own: uninstall it, or have it "
                "renamed",
                option="plugins",
            )
        return dict(theirs.commands)


@click.group(cls=LazyGroup, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(package_name="tauraft", message="tauraft %(version)s")
@partial(shared_options, of_root=True)
@click.pass_context
def root(context: click.Context, /, **options: Any) -> None:
    """Coordination inside your own processes: a replicated cluster, locks, KV and more."""
    if not options["addresses"] and os.environ.get("TAURAFT_ADDRESSES"):
        options["addresses"] = listed(os.environ["TAURAFT_ADDRESSES"])
    context.obj = {name: value for name, value in options.items() if value is not None}
    context.meta["tauraft.as_json"] = bool(options["as_json"])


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


def complain(code: str, message: str, outcome: str = "not-applied", as_json: bool | None = None) -> None:
    """Print an error. ``as_json`` None: in the form that the running command was asked for."""
    if as_json is None:
        as_json = click.get_current_context().find_root().meta.get("tauraft.as_json", False)
    said = (
        json.dumps({"error": {"code": code, "message": message, "outcome": outcome}})
        if as_json
        else f"tauraft: {message}"
    )
    remark(said)


def remark(text: str) -> None:
    """Print something that does not belong to the output."""
    try:
        click.echo(text, err=True)
    except OSError:  # a full disk, or no reader: the exit code still tells
        write_to_nobody(sys.stderr)


def write_to_nobody(stream: TextIO) -> None:
    """Drop what ``stream`` could not write. Otherwise the interpreter fails on it at its exit, with an exit code of its own."""
    nowhere = os.open(os.devnull, os.O_WRONLY)
    os.dup2(nowhere, stream.fileno())
    os.close(nowhere)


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
        complain("interrupted", "interrupted", "unknown", as_json)
        sys.exit(130)
    except click.ClickException as error:
        context = error.ctx if isinstance(error, click.UsageError) else None
        message = error.format_message()
        if context is not None:
            message += f"{'' if message.endswith(('.', '?', '?)')) else '.'} See `{context.command_path} --help`."
        complain("usage", message, "not-applied", as_json)
        sys.exit(2)
    except Exception as error:
        from tauraft.errors import TauraftError

        if isinstance(error, BrokenPipeError):
            # The reader of our output has ended, as `head` does.
            write_to_nobody(sys.stdout)
            sys.exit(1)
        if not isinstance(error, (TauraftError, TypeError, ValueError, OSError)):
            if not as_json:
                raise  # a bug: show its traceback
            complain("internal", f"{type(error).__name__}: {error}", "unknown", as_json)
            sys.exit(1)
        if isinstance(error, OSError) and not isinstance(error, TauraftError):  # ``WaitTimeout`` is a ``TimeoutError``
            complain("os-error", str(error), "unknown", as_json)
            sys.exit(1)
        name = error.code if isinstance(error, TauraftError) else "invalid-argument"
        outcome = error.outcome if isinstance(error, TauraftError) else "not-applied"
        complain(name, str(error), outcome, as_json)
        sys.exit(exit_code(error) if isinstance(error, TauraftError) else 2)
    sys.exit(code if isinstance(code, int) else 0)
