"""Click groups that import a command only when it runs, and that include the commands of plugins."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import click

if TYPE_CHECKING:
    from tauraft.errors import TauraftError

EXPLAIN: Final = "explain"  # the one built-in group that plugins can add commands to


class LazyCommand(NamedTuple):
    """A command that is not imported yet. ``target`` is ``module:attribute``, and ``summary`` its line in --help."""

    target: str
    summary: str

    def load(self) -> Any:
        module, _, attribute = self.target.partition(":")
        return getattr(import_module(module), attribute)


class CommandGroup(click.Group):
    """The group that the hook ``tauraft_cli`` adds a plugin's commands to."""

    def __init__(self) -> None:
        super().__init__()
        self.lazy_commands: dict[str, LazyCommand] = {}

    def add_lazy_command(self, name: str, target: str, summary: str) -> None:
        """Add a command or a group that is imported only when it runs, so that it slows down no other command.

        ``target`` is ``module:attribute``. ``summary`` is the line that `tauraft --help` shows. A ``name`` such as
        ``"explain seat"`` adds the command to `tauraft explain`.
        """
        if not isinstance(target, str) or ":" not in target:
            raise ValueError(f"target must be a str like 'acme.cli:seats', got {target!r}")
        if not isinstance(summary, str):
            raise TypeError(f"summary must be a str, got {type(summary).__name__}")
        self.lazy_commands[name] = LazyCommand(target, summary)


class _PluginCommand(NamedTuple):
    plugin: str
    command: click.Command | LazyCommand

    @property
    def summary(self) -> str:
        if isinstance(self.command, LazyCommand):
            return self.command.summary
        return self.command.get_short_help_str(limit=80)

    def load(self) -> click.Command:
        if not isinstance(self.command, LazyCommand):
            return self.command
        try:
            found = self.command.load()
            if not isinstance(found, click.Command):
                raise TypeError(f"expected a click command, got {type(found).__name__}")
        except (Exception, SystemExit) as error:
            from tauraft.errors import PluginMissing
            from tauraft.hookspecs.plugin_finder import described

            raise PluginMissing(
                f"{self.plugin} cannot load its command {self.command.target} ({described(error)}); "
                "repair or reinstall the plugin"
            ) from error
        return found


class LazyGroup(click.Group):
    """A click group with the commands in ``built_in``, plus the plugin commands whose names start with ``prefix``.

    Running a built-in command loads no plugin. For any other name, plugins are loaded one by one until the command is
    found. ``sections`` has the titles in --help, each with the names of its commands. All others are listed last.
    """

    def __init__(
        self,
        *arguments: Any,
        built_in: Mapping[str, tuple[str, str]],
        prefix: str = "",
        sections: Mapping[str, Sequence[str]] | None = None,
        **options: Any,
    ) -> None:
        super().__init__(*arguments, **options)
        self._built_in = {name: LazyCommand(*entry) for name, entry in built_in.items()}
        self._prefix, self._sections = prefix, sections or {}

    def list_commands(self, ctx: click.Context) -> list[str]:
        return [*self._built_in, *sorted(name for name, _ in self._plugin_commands([]))]

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name in self._built_in:
            found: click.Command = self._built_in[cmd_name].load()
            return found
        problems: list[TauraftError] = []
        for name, command in self._plugin_commands(problems):
            if name == cmd_name:
                return command.load()
        if problems:  # The command may belong to the plugin that failed.
            raise problems[0]
        return None

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        problems: list[TauraftError] = []
        left = {name: command.summary for name, command in self._built_in.items()}
        left |= {name: command.summary for name, command in sorted(self._plugin_commands(problems))}
        for title, names in (*self._sections.items(), ("Commands of plugins", tuple(left))):
            if rows := [(name, left.pop(name)) for name in names if name in left]:
                with formatter.section(title):
                    formatter.write_dl(rows)
        for problem in problems:
            formatter.write_paragraph()
            formatter.write_text(f"Some commands are missing: {problem}")

    def _plugin_commands(self, problems: list[TauraftError]) -> Iterator[tuple[str, _PluginCommand]]:
        """Yield (name, command) for each plugin command. Plugin failures and name clashes are added to ``problems``."""
        from tauraft.errors import InvalidOption
        from tauraft.hookspecs.plugin_finder import call_each

        owners = dict.fromkeys(self._built_in, "tauraft")
        for plugin, commands in call_each("tauraft_cli", _collect, problems.append, always_bundled=True):
            for full_name, command in commands.items():
                name = full_name.removeprefix(self._prefix)
                if not full_name.startswith(self._prefix) or " " in name:
                    continue
                if name in owners:
                    why = (
                        f"{plugin} adds the command {full_name!r}, which belongs to {owners[name]}; rename the command"
                    )
                    problems.append(InvalidOption(why, option="plugins"))
                else:
                    owners[name] = plugin
                    yield name, _PluginCommand(plugin, command)


def _collect(tauraft_cli: Callable[..., Any]) -> dict[str, click.Command | LazyCommand]:
    """Return the commands that one plugin's hook adds."""
    group = CommandGroup()
    tauraft_cli(group=group)
    for name, command in group.commands.items():
        if not isinstance(command, click.Command):
            raise TypeError(f"{name!r} must be a click command, got {type(command).__name__}")
    commands: dict[str, click.Command | LazyCommand] = {**group.commands, **group.lazy_commands}
    for name in commands:
        if not isinstance(name, str) or len(name.removeprefix(f"{EXPLAIN} ").split(" ")) != 1:
            raise ValueError(
                f"a command's name must be one word, or '{EXPLAIN} WORD' for a subcommand of `tauraft {EXPLAIN}`; got "
                f"{name!r}"
            )
    return commands
