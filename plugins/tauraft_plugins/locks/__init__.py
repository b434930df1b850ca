"""Distributed locks with fencing tokens, granted first come, first served."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tauraft.hookspecs import hookimpl, lazy_attributes

if TYPE_CHECKING:
    from collections.abc import Iterable

    from tauraft import Client, Finding
    from tauraft.cli import CommandGroup
    from tauraft.console import ConsolePage
    from tauraft.fsm import FSM
    from tauraft.http import Route
    from tauraft_plugins.locks.fsm import Locks as Locks
else:
    __getattr__ = lazy_attributes(__name__, Locks="tauraft_plugins.locks.fsm")


@hookimpl
def tauraft_fsms() -> list[type[FSM]]:
    from tauraft_plugins.locks.fsm import Locks

    return [Locks]


@hookimpl
def tauraft_cli(group: CommandGroup) -> None:
    group.add_lazy_command(
        "lock", "tauraft_plugins.locks.cli:lock", "Run a command under a lock, inspect a lock, or break it."
    )
    group.add_lazy_command(
        "explain lock", "tauraft_plugins.locks.cli:explain", "Show who holds a lock, who waits, and what will free it."
    )


@hookimpl
def tauraft_console_pages() -> list[ConsolePage]:
    from tauraft_plugins.locks.page import PAGE

    return [PAGE]


@hookimpl
def tauraft_plotted_metrics() -> list[str]:
    return ["tauraft_locks_held"]


@hookimpl
def tauraft_doctor(client: Client) -> Iterable[Finding]:
    from tauraft_plugins.locks.doctor import check

    return check(client)


@hookimpl
def tauraft_http_routes() -> list[Route]:
    from tauraft_plugins.locks.routes import ROUTES

    return list(ROUTES)
