"""Counts and times the requests of the JSON API, for ``/metrics``.

A caller cannot choose a label's value. The route is its template, such as ``/v1/locks/{name}``, and all unknown paths
and methods share one value. The number of series is therefore bounded, and no name of a key or lock is exposed.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from typing import Final, get_args

from starlette.types import ASGIApp, Message, Receive, Scope, Send

from tauraft.http.routes import PLACEHOLDER, Method
from tauraft.replica import Durations
from tauraft.types import Sample

ROUTE: Final = "tauraft.route"  # the key in the ASGI scope under which the API stores the path of the matched route
OTHER: Final = "other"
CLIENT_LEFT: Final = 499  # the status that nginx logs if the client disconnects before the response
_METHODS: Final = get_args(Method)
# The exponents of the buckets, which range from half a millisecond to beyond the longest wait.
_SHORTEST: Final = 19
_LONGEST: Final = 39


class RequestMetrics:
    """The durations of one server's requests. Use it only in the server's event loop."""

    def __init__(self, clock_ns: Callable[[], int]) -> None:
        self._clock_ns = clock_ns
        self._durations = defaultdict[tuple[str, str, int], Durations](lambda: Durations(_SHORTEST, _LONGEST))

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
                self._durations[scope.get(ROUTE, OTHER), method, status].add(self._clock_ns() - began_ns)

        return measure

    def samples(self) -> list[Sample]:
        found = []
        for (route, method, status), durations in sorted(self._durations.items()):
            labels = (("method", method), ("route", PLACEHOLDER.sub(r"{\1}", route)), ("status", str(status)))
            found += durations.samples("tauraft_http_request_seconds", labels)
        return found
