"""Tests waits that take several polls: they end early behind a proxy, and the caller keeps its place."""

from __future__ import annotations

from contextlib import closing

import pytest

from tauraft.http import Call, route
from tauraft.http.api.endpoints import MAX_WAIT_S
from tauraft.http.api.proxies import longest_wait_s
from tauraft_plugins.locks.routes import acquire_lock
from tauraft_plugins.queues.routes import claim_items
from tests.http.api.served import Served, finish, serving
from tests.polling import wait_until


@pytest.mark.parametrize(
    ("headers", "version", "behind_proxy", "expected_s"),
    [
        ({}, "1.1", False, MAX_WAIT_S),
        ({}, "1.0", False, 40),
        ({}, "1.1", True, 40),
        ({b"x-forwarded-for": b"192.0.2.1"}, "1.1", False, 40),
        ({b"forwarded": b"for=192.0.2.1"}, "1.1", False, 40),
        ({b"tauraft-max-wait": b"2.5"}, "1.1", False, 2.5),
        ({b"tauraft-max-wait": b"300"}, "1.0", True, 300),
    ],
)
def test_a_wait_is_shortened_only_behind_a_proxy(
    headers: dict[bytes, bytes], version: str, behind_proxy: bool, expected_s: float
) -> None:
    assert longest_wait_s(headers, version, behind_proxy, acquire_lock.proxy_wait) == expected_s


def test_a_claim_ends_well_before_the_timeouts_of_proxies() -> None:
    assert longest_wait_s({}, "1.0", False, claim_items.proxy_wait) == 15


def test_a_shortened_wait_gets_the_ordinary_answer_for_a_timeout(api: Served) -> None:
    options = api.session() | {"tauraft_max_wait": "0.01"}
    assert api.ok("POST", "/queues/idle/claim?wait=300", **options) == {"claims": []}
    with api.cluster.lock("held"):
        assert api.send("POST", "/locks/held/acquire?wait=300", **options).failure == (409, "wait-timeout")


@pytest.mark.parametrize("value", ["0", "-1", "nan", "25s", ""])
def test_an_invalid_longest_wait_is_refused(api: Served, value: str) -> None:
    reply = api.send("POST", "/queues/idle/claim?wait=1", tauraft_max_wait=value, **api.session())
    assert reply.status == 400
    assert "Tauraft-Max-Wait" in reply.json["error"]["message"]


def test_a_route_must_allow_some_wait_behind_a_proxy() -> None:
    async def linger(call: Call) -> None: ...

    with pytest.raises(TypeError, match="proxy_wait must be a number of seconds above 0, got 0"):
        route("POST", "/acme/linger", waits=True, proxy_wait=0)(linger)


def test_a_caller_keeps_its_place_when_its_server_stops(api: Served) -> None:
    caller, rival, path = api.session(), api.session(), "/locks/report/acquire?wait=60"

    def wait_for_waiters(count: int) -> None:
        wait_until(
            lambda: len(api.ok("GET", "/locks/report")["waiters"]) == count, f"{count} callers wait", timeout_s=60
        )

    with api.cluster.lock("report"):
        with serving(api.cluster) as stopping:
            first = stopping.begin("POST", path, **caller)
            wait_for_waiters(1)
            behind = api.begin("POST", path, **rival)
            wait_for_waiters(2)
        first.close()
        wait_for_waiters(1)
        second = api.begin("POST", path, **caller)
        wait_for_waiters(2)
    with closing(behind):
        assert finish(second).status == 200
