"""Semaphores: a fixed number of permits for the whole cluster."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tauraft.hookspecs import hookimpl

if TYPE_CHECKING:
    from tauraft.console import ConsolePage
    from tauraft.fsm import FSM


@hookimpl
def tauraft_fsms() -> list[type[FSM]]:
    from tauraft_plugins.semaphores.fsm import Semaphores

    return [Semaphores]


@hookimpl
def tauraft_console_pages() -> list[ConsolePage]:
    from tauraft_plugins.semaphores.page import PAGE

    return [PAGE]
