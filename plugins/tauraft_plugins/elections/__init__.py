"""Named leader elections with fencing tokens."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tauraft.hookspecs import hookimpl, lazy_attributes

if TYPE_CHECKING:
    from tauraft.cli import CommandGroup
    from tauraft.console import ConsolePage
    from tauraft.fsm import FSM
    from tauraft.http import Route
    from tauraft_plugins.elections.fsm import Elections as Elections
else:
    __getattr__ = lazy_attributes(__name__, Elections="tauraft_plugins.elections.fsm")


@hookimpl
def tauraft_fsms() -> list[type[FSM]]:
    from tauraft_plugins.elections.fsm import Elections

    return [Elections]


@hookimpl
def tauraft_cli(group: CommandGroup) -> None:
    group.add_lazy_command(
        "election", "tauraft_plugins.elections.cli:election", "Show who leads, or run a command as the leader."
    )


@hookimpl
def tauraft_console_pages() -> list[ConsolePage]:
    from tauraft_plugins.elections.page import PAGE

    return [PAGE]


@hookimpl
def tauraft_http_routes() -> list[Route]:
    from tauraft_plugins.elections.routes import ROUTES

    return list(ROUTES)
