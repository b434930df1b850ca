"""Routes of independent plugins may have the same function name."""

from tauraft.http import Call, Route, route
from tauraft.http.api.contributions import endpoints_of
from tauraft.http.api.openapi import describe
from tests.http.api.endpoint_plugin import Offering


def named_get_key(path: str) -> Route:
    @route("GET", path)
    async def get_key(call: Call) -> None: ...

    return get_key


def test_routes_with_a_taken_name_are_served_with_unique_operation_ids() -> None:
    reported: list[Exception] = []
    plugins = [Offering([named_get_key("/acme.gpus/a"), named_get_key("/acme.gpus/b")])]
    paths = describe(endpoints_of(plugins, reported.append))["paths"]
    ids = [paths[f"/v1/{path}"]["get"]["operationId"] for path in ("kv/{key}", "acme.gpus/a", "acme.gpus/b")]
    assert ids == ["get_key", "acme_gpus_get_key", "acme_gpus_get_key_2"] and not reported
