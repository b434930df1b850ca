"""Counts and times the requests of the JSON API, for ``/metrics``.

A caller cannot choose a label's value. The route is its template, such as ``/v1/locks/{name}``, and all unknown paths
and methods share one value. The number of series is therefore bounded, and no name of a key or lock is exposed.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Callable
from itertools import accumulate
from typing import Final, get_args

from starlette.types import ASGIApp, Message, Receive, Scope, Send

from tauraft.http.routes import PLACEHOLDER, Method
from tauraft.limits import SECOND_NS
from tauraft.types import Sample

ROUTE: Final = "tauraft.route"  # the key in the ASGI scope under which the API stores the path of the matched route
OTHER: Final = "other"
CLIENT_LEFT: Final = 499  # the status that nginx logs if the client disconnects before the response
_METHODS: Final = get_args(Method)
_NAME: Final = "tauraft_http_request_seconds"
_BOUNDS_S: Final = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 300)
_BUCKETS: Final = (*map(str, _BOUNDS_S), "+Inf")


class RequestMetrics:
    """The durations of one server's requests. Use it only in the server's event loop."""

    def __init__(self, clock_ns: Callable[[], int]) -> None:
        self._clock_ns = clock_ns
        self._counts = defaultdict[tuple[str, str, int], list[int]](lambda: [0] * len(_BUCKETS))
        self._sums_ns = Counter[tuple[str, str, int]]()

    def measuring(self, application: ASGIApp) -> ASGIApp:
        """Wrap ``application``, so that each of its requests is recorded when it ends."""

        async def measure(scope: Scope, receive: Receive, send: Send) -> None:
            began_ns, status = self._clock_ns(), CLIENT_LEFT

            async def send_and_note(message: Message) -> None:
                nonlocal status
                if message["type"] == "http.response.start":
                    status = message["status"]
                await send(message)

            try:
                await application(scope, receive, send_and_note)
            finally:
                method = scope["method"] if scope["method"] in _METHODS else OTHER
                series, duration_ns = (scope.get(ROUTE, OTHER), method, status), self._clock_ns() - began_ns
                self._counts[series][bisect_left(_BOUNDS_S, duration_ns / SECOND_NS)] += 1
                self._sums_ns[series] += duration_ns

        return measure

    def samples(self) -> list[Sample]:
        found = []
        for (route, method, status), counts in sorted(self._counts.items()):
            labels = (("method", method), ("route", PLACEHOLDER.sub(r"{\1}", route)), ("status", str(status)))
            for bucket, count in zip(_BUCKETS, accumulate(counts), strict=True):
                found.append(Sample(f"{_NAME}_bucket", "histogram", float(count), (("le", bucket), *labels)))
            found.append(Sample(f"{_NAME}_sum", "histogram", self._sums_ns[route, method, status] / SECOND_NS, labels))
            found.append(Sample(f"{_NAME}_count", "histogram", float(sum(counts)), labels))
        return found
