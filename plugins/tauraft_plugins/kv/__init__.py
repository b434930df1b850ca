"""A key-value store with revisions, conditional writes and expiry."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tauraft.hookspecs import hookimpl, lazy_attributes

if TYPE_CHECKING:
    from tauraft.cli import CommandGroup
    from tauraft.console import ConsolePage
    from tauraft.fsm import FSM
    from tauraft.http import Route
    from tauraft_plugins.kv.fsm import KeyValue as KeyValue
else:
    __getattr__ = lazy_attributes(__name__, KeyValue="tauraft_plugins.kv.fsm")


@hookimpl
def tauraft_fsms() -> list[type[FSM]]:
    from tauraft_plugins.kv.fsm import KeyValue

    return [KeyValue]


@hookimpl
def tauraft_cli(group: CommandGroup) -> None:
    group.add_lazy_command("kv", "tauraft_plugins.kv.cli:kv", "Put, get, delete, list and watch keys.")


@hookimpl
def tauraft_console_pages() -> list[ConsolePage]:
    from tauraft_plugins.kv.page import PAGE

    return [PAGE]


@hookimpl
def tauraft_http_routes() -> list[Route]:
    from tauraft_plugins.kv import routes, transaction_routes

    return [*routes.ROUTES, *transaction_routes.ROUTES]
