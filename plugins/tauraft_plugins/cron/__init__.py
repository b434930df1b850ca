"""Scheduled jobs, and a record of their runs.

The state machine is in ``fsm.py`` and ``machine/``, and ``crontab/`` runs crontab files. The other modules are the
command line, the console page, the HTTP routes, the check of ``doctor``, and the helpers that these use.
"""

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
    from tauraft_plugins.cron.fsm import Cron as Cron
else:
    __getattr__ = lazy_attributes(__name__, Cron="tauraft_plugins.cron.fsm")


@hookimpl
def tauraft_fsms() -> list[type[FSM]]:
    from tauraft_plugins.cron.fsm import Cron

    return [Cron]


@hookimpl
def tauraft_cli(group: CommandGroup) -> None:
    group.add_lazy_command("cron", "tauraft_plugins.cron.cli:cron", "Manage scheduled jobs and show their runs.")


@hookimpl
def tauraft_console_pages() -> list[ConsolePage]:
    from tauraft_plugins.cron.page import PAGE

    return [PAGE]


@hookimpl
def tauraft_doctor(client: Client) -> Iterable[Finding]:
    from tauraft_plugins.cron.doctor import check

    return check(client)


@hookimpl
def tauraft_http_routes() -> list[Route]:
    from tauraft_plugins.cron.routes import ROUTES

    return list(ROUTES)
