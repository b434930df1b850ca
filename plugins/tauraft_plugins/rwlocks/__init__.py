"""Read-write locks: many readers or one writer."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tauraft.hookspecs import hookimpl

if TYPE_CHECKING:
    from tauraft.console import ConsolePage
    from tauraft.fsm import FSM


@hookimpl
def tauraft_fsms() -> list[type[FSM]]:
    from tauraft_plugins.rwlocks.fsm import RwLocks

    return [RwLocks]


@hookimpl
def tauraft_console_pages() -> list[ConsolePage]:
    from tauraft_plugins.rwlocks.page import PAGE

    return [PAGE]
