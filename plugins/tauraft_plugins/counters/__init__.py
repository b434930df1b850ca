"""Counters that never wrap around, and blocks of unique ids."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tauraft.hookspecs import hookimpl, lazy_attributes

if TYPE_CHECKING:
    from tauraft.cli import CommandGroup
    from tauraft.fsm import FSM
    from tauraft.http import Route
    from tauraft_plugins.counters.fsm import Counters as Counters, Ids as Ids
else:
    __getattr__ = lazy_attributes(__name__, Counters="tauraft_plugins.counters.fsm", Ids="tauraft_plugins.counters.fsm")


@hookimpl
def tauraft_fsms() -> list[type[FSM]]:
    from tauraft_plugins.counters.fsm import Counters, Ids

    return [Counters, Ids]


@hookimpl
def tauraft_cli(group: CommandGroup) -> None:
    group.add_lazy_command("counter", "tauraft_plugins.counters.cli:counter", "Add to a counter, or read it.")


@hookimpl
def tauraft_http_routes() -> list[Route]:
    from tauraft_plugins.counters.routes import ROUTES

    return list(ROUTES)
