"""The hooks that tauraft finds through the entry point. Each one imports only what it needs."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from acme_tickets import BoxOffice
from tauraft import Finding, hookimpl

if TYPE_CHECKING:
    from tauraft import Client
    from tauraft.cli import CommandGroup
    from tauraft.console import ConsolePage
    from tauraft.fsm import FSM
    from tauraft.http import Route


@hookimpl
def tauraft_fsms() -> list[type[FSM]]:
    from acme_tickets.fsm import Tickets, TicketsV2

    return [Tickets, TicketsV2]


@hookimpl
def tauraft_cli(group: CommandGroup) -> None:
    group.add_lazy_command("shows", "acme_tickets.cli:shows", "List the shows that are on sale.")


@hookimpl
def tauraft_console_pages() -> list[ConsolePage]:
    from acme_tickets.page import PAGE

    return [PAGE]


@hookimpl
def tauraft_http_routes() -> list[Route]:
    from acme_tickets.fsm import TicketsV2
    from tauraft.http import expose

    return expose(TicketsV2)


@hookimpl
def tauraft_doctor(client: Client) -> Iterator[Finding]:
    for name, show in BoxOffice(client).shows().items():
        if show.unsold and not show.free:
            text = f"the last {show.unsold} seats of {name} are reserved but not paid"
            yield Finding(is_urgent=False, text=text, advice="check that payments arrive")
