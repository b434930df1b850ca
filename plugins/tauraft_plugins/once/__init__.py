"""Work that is done only once in the life of the cluster."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tauraft.hookspecs import hookimpl, lazy_attributes

if TYPE_CHECKING:
    from tauraft.fsm import FSM
    from tauraft_plugins.once.fsm import Once as Once
else:
    __getattr__ = lazy_attributes(__name__, Once="tauraft_plugins.once.fsm")


@hookimpl
def tauraft_fsms() -> list[type[FSM]]:
    from tauraft_plugins.once.fsm import Once

    return [Once]
