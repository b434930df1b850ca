"""Named leader elections with fencing tokens."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tauraft.hookspecs import hookimpl, lazy_attributes

if TYPE_CHECKING:
    from tauraft.console import ConsolePage
    from tauraft.fsm import FSM

__getattr__ = lazy_attributes(__name__, Elections="tauraft_plugins.elections.fsm")


@hookimpl
def tauraft_fsms() -> list[type[FSM]]:
    from tauraft_plugins.elections.fsm import Elections

    return [Elections]


@hookimpl
def tauraft_console_pages() -> list[ConsolePage]:
    from tauraft_primitives.elections.page import PAGE

    return [PAGE]
