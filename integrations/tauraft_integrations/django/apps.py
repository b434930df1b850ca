"""The configuration of the Django app, which makes sure that ``manage.py migrate`` takes its lock."""

from __future__ import annotations

from django.apps import AppConfig
from django.core.management import get_commands


class TauraftConfig(AppConfig):
    name = "tauraft_integrations.django"

    def ready(self) -> None:
        # Django takes a command from the first app that has it, and caches that choice in this dict. It has no setting
        # for the choice. This app's ``migrate`` runs the command that it displaces.
        get_commands()["migrate"] = self.name
