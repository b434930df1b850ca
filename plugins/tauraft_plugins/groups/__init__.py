"""Group membership, and the assignment of partitions to workers."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tauraft.hookspecs import hookimpl, lazy_attributes

if TYPE_CHECKING:
    from tauraft.cli import CommandGroup
    from tauraft.console import ConsolePage
    from tauraft.fsm import FSM
    from tauraft_plugins.groups.fsm import Groups as Groups
    from tauraft_plugins.partitions.fsm import Partitions as Partitions
else:
    __getattr__ = lazy_attributes(
        __name__, Groups="tauraft_plugins.groups.fsm", Partitions="tauraft_plugins.partitions.fsm"
    )


@hookimpl
def tauraft_fsms() -> list[type[FSM]]:
    from tauraft_plugins.groups.fsm import Groups
    from tauraft_plugins.partitions.fsm import Partitions

    return [Groups, Partitions]


@hookimpl
def tauraft_cli(group: CommandGroup) -> None:
    group.add_lazy_command(
        "group", "tauraft_plugins.groups.cli:group", "Show a group's members and partitions, or join it."
    )


@hookimpl
def tauraft_console_pages() -> list[ConsolePage]:
    from tauraft_plugins.groups.page import PAGE

    return [PAGE]
