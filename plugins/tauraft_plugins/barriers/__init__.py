"""Gates, latches, double barriers and cyclic barriers."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tauraft.hookspecs import hookimpl, lazy_attributes

if TYPE_CHECKING:
    from tauraft.cli import CommandGroup
    from tauraft.console import ConsolePage
    from tauraft.fsm import FSM
    from tauraft_plugins.barriers.cyclics import CyclicBarriers as CyclicBarriers
    from tauraft_plugins.barriers.doubles import DoubleBarriers as DoubleBarriers
    from tauraft_plugins.barriers.gates import Gates as Gates
    from tauraft_plugins.barriers.latches import Latches as Latches
else:
    __getattr__ = lazy_attributes(
        __name__,
        Gates="tauraft_plugins.barriers.gates",
        Latches="tauraft_plugins.barriers.latches",
        DoubleBarriers="tauraft_plugins.barriers.doubles",
        CyclicBarriers="tauraft_plugins.barriers.cyclics",
    )


@hookimpl
def tauraft_fsms() -> list[type[FSM]]:
    from tauraft_plugins.barriers.cyclics import CyclicBarriers
    from tauraft_plugins.barriers.doubles import DoubleBarriers
    from tauraft_plugins.barriers.gates import Gates
    from tauraft_plugins.barriers.latches import Latches

    return [Gates, Latches, DoubleBarriers, CyclicBarriers]


@hookimpl
def tauraft_cli(group: CommandGroup) -> None:
    group.add_lazy_command(
        "barrier", "tauraft_plugins.barriers.cli:barrier", "Use gates, latches, double barriers and cyclic barriers."
    )


@hookimpl
def tauraft_console_pages() -> list[ConsolePage]:
    from tauraft_plugins.barriers.page import PAGE

    return [PAGE]
