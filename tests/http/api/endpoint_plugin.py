"""Provides a plugin that adds given endpoints to the JSON API."""

from __future__ import annotations

from typing import Any

import tauraft
from tauraft.http import Route


class Offering:
    def __init__(self, routes: Any) -> None:
        self.routes = routes

    @tauraft.hookimpl
    def tauraft_http_routes(self) -> list[Route]:
        return self.routes
