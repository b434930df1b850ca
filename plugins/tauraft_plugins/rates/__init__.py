"""Rate limits: token buckets that run on the cluster's data clock."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tauraft.hookspecs import hookimpl, lazy_attributes

if TYPE_CHECKING:
    from tauraft.fsm import FSM
    from tauraft_plugins.rates.fsm import Rates as Rates
else:
    __getattr__ = lazy_attributes(__name__, Rates="tauraft_plugins.rates.fsm")


@hookimpl
def tauraft_fsms() -> list[type[FSM]]:
    from tauraft_plugins.rates.fsm import Rates

    return [Rates]
