"""A watch tells its client from where to resume, in a form that EventSource libraries and plain clients both accept."""

from __future__ import annotations

from contextlib import ExitStack, closing

import pytest

from tauraft.server.service import watch_service
from tests.http.api.served import Served, new_cluster, serving

EVENT_SOURCE = {"accept": "text/event-stream"}


def position(revision: int) -> dict[str, object]:
    data = {"revision": str(revision), "changes": [], "missed": False}
    return {"event": "position", "id": str(revision), "data": data}


def test_a_new_watch_reports_its_start_in_an_event_with_data(api: Served) -> None:
    before = api.cluster.kv.put("started", b"")
    with api.watch("/watch/kv?key=started") as events:
        first = next(events)
    assert int(first["id"]) >= before
    assert first == position(int(first["id"]))


@pytest.mark.parametrize("query", ["key=quiet/a", "prefix=quiet/"])
def test_a_quiet_watch_advances_its_position_but_not_past_a_change(query: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watch_service, "BOOKMARK_BYTES", 1)
    with new_cluster() as cluster, serving(cluster) as api:
        with api.watch(f"/watch/kv?{query}", with_progress=True) as events:
            next(events)
            other = cluster.kv.put("other", b"")
            # The position can be later than this put, because the server records its address in the background.
            advanced = next(one for one in events if int(one["id"]) >= other)
            own = cluster.kv.put("quiet/a", b"")
            cluster.kv.put("other", b"")
            change = next(one for one in events if int(one["id"]) >= own)
        assert advanced in [position(revision) for revision in range(other, own)]
        assert (change["id"], "event" in change, len(change["data"]["changes"])) == (str(own), False, 1)


def test_an_event_source_gets_a_temporary_failure_as_an_event_that_keeps_its_position(api: Served) -> None:
    with serving(api.cluster, max_connections=16) as small, ExitStack() as stack:
        status = 200
        while status == 200:
            connection = stack.enter_context(closing(small.begin("GET", "/watch/kv")))
            status = stack.enter_context(connection.getresponse()).status
        assert status == 429
        with small.watch("/watch/kv", last_event_id="1", **EVENT_SOURCE) as events:
            (only,) = events
        assert (only["event"], only["id"], only["data"]["error"]["code"]) == ("error", "1", "overloaded")
        assert small.send("GET", "/watch/kv", accept="text/event-stream,application/json").status == 429


def test_an_event_source_gets_a_permanent_failure_as_a_status(api: Served) -> None:
    assert api.send("GET", "/watch/kv", token="wrong", **EVENT_SOURCE).status == 401
    assert api.send("GET", "/watch/kv?key=a&prefix=b", **EVENT_SOURCE).status == 400


def test_the_description_gives_a_stream_the_type_of_its_events_and_allows_text(api: Served) -> None:
    description = api.ok("GET", "/openapi.json")
    content = description["paths"]["/v1/watch/kv"]["get"]["responses"]["200"]["content"]
    event, *others = content["text/event-stream"]["schema"]["anyOf"]
    with api.watch("/watch/kv") as events:
        fields = set(next(events)["data"])
    assert set(description["components"]["schemas"][event["$ref"].rpartition("/")[2]]["properties"]) == fields
    assert {"type": "string"} in others
