"""Collects the routes that plugins add to the JSON API. A failing plugin is reported and left out."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from tauraft.errors import InvalidOption, TauraftError
from tauraft.http import session_routes
from tauraft.http.endpoints import Endpoint
from tauraft.http.routes import PLACEHOLDER, Route
from tauraft.plugin_finder import call_each, list_of


def endpoints_of(plugins: Sequence[object], on_error: Callable[[TauraftError], object]) -> list[Endpoint]:
    """Return the endpoints of all plugins.

    If two routes have the same name, or the same method and path, only the first is kept.
    """
    found = [Endpoint(route) for route in session_routes.ROUTES]
    taken = {claim for endpoint in found for claim in _claims(endpoint.route)} | {"GET /openapi.json"}
    for plugin, endpoints in call_each("tauraft_http_routes", _endpoints, on_error, plugins):
        for endpoint in endpoints:
            claims = _claims(endpoint.route)
            if clash := claims & taken:
                why = f"{plugin} adds the route {min(clash)}, which exists already; rename it"
                on_error(InvalidOption(why, option="plugins"))
            else:
                taken |= claims
                found.append(endpoint)
    return found


def _endpoints(tauraft_http_routes: Callable[[], object]) -> list[Endpoint]:
    return [Endpoint(route) for route in list_of(Route, tauraft_http_routes())]


def _claims(route: Route) -> set[str]:
    return {route.name, f"{route.method} {PLACEHOLDER.sub('{}', route.path)}"}
