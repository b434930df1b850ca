"""Measures puts over HTTP with one client: tauraft's JSON API, and etcd's JSON gateway.

The client is ``http.client`` for both, with one connection that stays open. tauraft checks a token with each request,
while etcd runs without authentication.
"""

from __future__ import annotations

import http.client
import itertools
import time
from collections.abc import Callable
from contextlib import closing
from functools import partial

from benchmarks.versus_etcd.servers import FOUNDERS, TIMEOUT_S, HttpRequest, Servers

KEYS = 1_000
WARM_UP_S = 0.5


async def measure_http(servers: Servers, seconds: float) -> dict[str, float]:
    servers.serves_http = True
    servers.start(*FOUNDERS)
    leader, _ = await servers.leader()
    await servers.until_quiet()
    figures = {}
    for role, node in (("the leader", leader), ("a follower", (leader + 1) % len(FOUNDERS))):
        port, request = servers.http_put(node)
        with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)) as connection:
            put_for = partial(_put_for, connection, request)
            put_for(WARM_UP_S)
            used_s, began = servers.processor_s(node), time.perf_counter()
            count = put_for(seconds)
            figures[f"puts per second, through {role}"] = count / (time.perf_counter() - began)
            figures[f"processor time of {role}, µs per put"] = (servers.processor_s(node) - used_s) / count * 1e6
    return figures


def _put_for(connection: http.client.HTTPConnection, request: Callable[[str], HttpRequest], seconds: float) -> int:
    end = time.perf_counter() + seconds
    for count in itertools.count(1):
        connection.request(*request(f"key-{count % KEYS}"))
        response = connection.getresponse()
        body = response.read()
        if response.status != 200:
            raise SystemExit(f"a put failed with the status {response.status}: {body!r}")
        if time.perf_counter() >= end:
            break
    return count
