"""Records who has signed in to the console, and which nodes serve it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tauraft.hookspecs import hookimpl, lazy_attributes

if TYPE_CHECKING:
    from tauraft.cli import CommandGroup
    from tauraft.fsm import FSM
    from tauraft_plugins.console.fsm import Console as Console
else:
    __getattr__ = lazy_attributes(__name__, Console="tauraft_plugins.console.fsm")


@hookimpl
def tauraft_fsms() -> list[type[FSM]]:
    from tauraft_plugins.console.fsm import Console

    return [Console]


@hookimpl
def tauraft_cli(group: CommandGroup) -> None:
    group.add_lazy_command(
        "console", "tauraft_plugins.console.cli:console", "Sign in to the console and open it in a browser."
    )
