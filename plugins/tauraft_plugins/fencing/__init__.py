"""Checks, inside a transaction, that a fencing token is still valid."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tauraft.hookspecs import hookimpl, lazy_attributes

if TYPE_CHECKING:
    from tauraft.fsm import FSM
    from tauraft_plugins.fencing.fsm import Fencing as Fencing
else:
    __getattr__ = lazy_attributes(__name__, Fencing="tauraft_plugins.fencing.fsm")


@hookimpl
def tauraft_fsms() -> list[type[FSM]]:
    from tauraft_plugins.fencing.fsm import Fencing

    return [Fencing]
