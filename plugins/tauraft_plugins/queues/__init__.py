"""Durable work queues whose items are claimed with a fencing token."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tauraft.hookspecs import hookimpl, lazy_attributes

if TYPE_CHECKING:
    from tauraft.cli import CommandGroup
    from tauraft.console import ConsolePage
    from tauraft.fsm import FSM
    from tauraft.http import Route
    from tauraft_plugins.queues.fsm import Queues as Queues
else:
    __getattr__ = lazy_attributes(__name__, Queues="tauraft_plugins.queues.fsm")


@hookimpl
def tauraft_fsms() -> list[type[FSM]]:
    from tauraft_plugins.queues.fsm import Queues

    return [Queues]


@hookimpl
def tauraft_cli(group: CommandGroup) -> None:
    group.add_lazy_command(
        "queue", "tauraft_plugins.queues.cli:queue", "Put items, inspect queues, and handle dead letters."
    )


@hookimpl
def tauraft_console_pages() -> list[ConsolePage]:
    from tauraft_plugins.queues.page import PAGE

    return [PAGE]


@hookimpl
def tauraft_plotted_metrics() -> list[str]:
    return ["tauraft_queue_items", "tauraft_queue_oldest_seconds"]


@hookimpl
def tauraft_http_routes() -> list[Route]:
    from tauraft_plugins.queues import bulk_routes, routes

    return [*routes.ROUTES, *bulk_routes.ROUTES]
