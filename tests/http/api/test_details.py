"""A field that is declared as a detail is sent only to callers that ask for it."""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import dataclass, field

import pytest

from tauraft.http import Call, Event, route
from tauraft.http.api.endpoints import Endpoint
from tests.http.api.endpoint_plugin import Offering
from tests.http.api.served import new_cluster, serving


@dataclass(frozen=True)
class Part:
    old: bool = True
    new: bytes = field(default=b"secret", metadata={"tauraft_detail": True})


@dataclass(frozen=True)
class Whole:
    optional: Part | None
    either: Part | str | None
    listed: tuple[Part, ...]
    pair: tuple[str, Part]
    named: dict[str, Part]


@route("GET", "/acme.parts/whole", has_details=True)
async def whole(call: Call) -> Whole:
    return Whole(Part(), Part(), (Part(),), ("", Part()), {"": Part()})


@route("GET", "/acme.parts/stream", has_details=True)
async def stream(call: Call) -> AsyncIterator[Event[Part]]:
    yield Event(1, Part())


@pytest.mark.parametrize("details", [False, True])
def test_details_are_left_out_at_any_depth(details: bool) -> None:
    text = Endpoint(whole).answer_text(Whole(Part(), Part(), (Part(),), ("", Part()), {"": Part()}), details)
    assert (text.count("old"), text.count("new")) == (5, 10 * details)


def test_responses_and_events_have_details_only_on_request() -> None:
    with new_cluster(plugins=[Offering([whole, stream])]) as cluster, serving(cluster) as api:
        for query, count in (("", 1), ("?details=false", 1), ("?details=true", 3)):
            assert len(api.ok("GET", f"/acme.parts/whole{query}")["optional"]) == count
            with api.watch(f"/acme.parts/stream{query}") as events:
                assert len(next(one for one in events if "data" in one)["data"]) == count


def test_a_route_with_details_cannot_have_a_parameter_named_details() -> None:
    async def show(call: Call, details: bool) -> None: ...

    route("GET", "/acme.parts")(show)
    with pytest.raises(TypeError, match=r"the server reads \?details= itself"):
        route("GET", "/acme.parts", has_details=True)(show)
