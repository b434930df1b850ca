"""Collects the routes that plugins add to the JSON API. A failing plugin is reported and left out."""

from __future__ import annotations

import re
from collections.abc import Callable, Container, Sequence
from dataclasses import replace
from itertools import count

from tauraft.errors import InvalidOption, TauraftError
from tauraft.hookspecs.plugin_finder import call_each, list_of
from tauraft.http.api import session_routes, sql_route
from tauraft.http.api.endpoints import Endpoint
from tauraft.http.routes import PLACEHOLDER, Route


def endpoints_of(plugins: Sequence[object], on_error: Callable[[TauraftError], object]) -> list[Endpoint]:
    """Return the endpoints of all plugins.

    If two routes have the same method and path, only the first is kept. If they only have the same name, the second is
    renamed, because the name is the operation's id and OpenAPI requires unique ids.
    """
    found = [*map(Endpoint, session_routes.ROUTES), sql_route.ENDPOINT]
    taken = {_place(endpoint.route) for endpoint in found} | {"GET /openapi.json"}
    names = {endpoint.route.name for endpoint in found}
    for plugin, endpoints in call_each("tauraft_http_routes", _endpoints, on_error, plugins):
        for endpoint in endpoints:
            route = endpoint.route
            if _place(route) in taken:
                why = f"{plugin} adds the route {_place(route)}, which exists already; give it another path"
                on_error(InvalidOption(why, option="plugins"))
            else:
                found.append(
                    Endpoint(replace(route, name=_free_name(route, names))) if route.name in names else endpoint
                )
                taken.add(_place(route))
                names.add(found[-1].route.name)
    return found


def _endpoints(tauraft_http_routes: Callable[[], object]) -> list[Endpoint]:
    return [Endpoint(route) for route in list_of(Route, tauraft_http_routes())]


def _place(route: Route) -> str:
    return f"{route.method} {PLACEHOLDER.sub('{}', route.path)}"


def _free_name(route: Route, names: Container[str]) -> str:
    """Prefix the route's name with the first part of its path, and add a number if that name is taken too."""
    base = re.sub(r"\W", "_", f"{route.path.split('/')[1]}_{route.name}")
    return next(name for number in count(1) if (name := base if number == 1 else f"{base}_{number}") not in names)
