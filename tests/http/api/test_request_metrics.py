"""``/metrics`` counts and times the requests of the JSON API."""

from __future__ import annotations

import asyncio
import http.client
import re
from contextlib import closing

import pytest
from starlette.types import Receive, Scope, Send

from tauraft.http.api.request_metrics import RequestMetrics
from tests.http.api.served import Served


@pytest.mark.slow
def test_requests_are_counted_by_labels_that_a_caller_cannot_choose(api: Served) -> None:
    for name in ("private-1", "private-2"):
        api.send("PUT", f"/kv/{name}", {"value": "x"})
        api.send("GET", f"/locks/{name}", token=None)
        api.send("GET", f"/{name}")
    api.send("PATCH", "/kv/private-1")
    with closing(http.client.HTTPConnection(api.address)) as connection:
        connection.request("GET", "/metrics")
        text = connection.getresponse().read().decode()
    assert re.findall(r"^tauraft_http_request_seconds_count(.*)", text, re.MULTILINE) == [
        '{method="PUT",route="/v1/kv/{key}",status="200"} 2',
        '{method="GET",route="/v1/locks/{name}",status="401"} 2',
        '{method="GET",route="other",status="404"} 2',
        '{method="other",route="other",status="405"} 1',
    ]
    assert "private" not in text and "# TYPE tauraft_http_request_seconds histogram" in text


def test_a_request_whose_client_left_is_timed_with_the_status_499() -> None:
    async def answer_nothing(scope: Scope, receive: Receive, send: Send) -> None: ...

    metrics, messages = RequestMetrics(iter([0, 2_000_000_000]).__next__), asyncio.Queue[Scope]()

    async def request() -> None:
        await metrics.measuring(answer_nothing)({"method": "POST"}, messages.get, messages.put)

    asyncio.run(request())
    (total,) = [one for one in metrics.samples() if one.name.endswith("_sum")]
    assert (total.value, dict(total.labels)["status"]) == (2.0, "499")
    buckets = {dict(one.labels).get("le"): one.value for one in metrics.samples()}
    assert (buckets["1"], buckets["2.5"], buckets["+Inf"]) == (0, 1, 1)
