"""Requests that are malformed, too large or too many are refused at once, and others are still served."""

from __future__ import annotations

import socket
from contextlib import ExitStack, closing
from typing import Any

import pytest

from tauraft.http.api import application as api_module
from tauraft.http.api.endpoints import MAX_BODY_BYTES
from tests.http.api.served import OPERATOR, Served, finish, serving
from tests.http.nodes import get
from tests.polling import wait_until


@pytest.mark.parametrize(
    ("method", "path", "body", "message"),
    [
        ("PUT", "/kv/k", b"{", "must be JSON"),
        ("PUT", "/kv/k", b"\xff", "must be JSON"),
        ("PUT", "/kv/k", b"[]", "must be an object"),
        ("PUT", "/kv/k", b'{"value": "", "ttl": NaN}', "NaN is not a JSON number"),
        ("PUT", "/kv/k", b'{"value": "", "ttl": 1e999}', "finite number"),
        ("PUT", "/kv/k", b'{"value": "", "if_revision": ' + b"9" * 5_000 + b"}", "must be JSON"),
        ("PUT", "/kv/k", b"[" * 33 + b"]" * 33, "nested"),
        ("PUT", "/kv/k", b"[" * 1_000_000, "nested"),
        ("GET", "/kv/%ff", None, "must be UTF-8"),
        ("GET", "/kv/", None, "must not be empty"),
        ("GET", "/kv?limit=1&limit=2", None, "twice"),
        ("GET", "/kv?limit=1001", None, "from 1 to 1000"),
        ("GET", "/kv/k?stale=yes", None, "true or false"),
        ("POST", "/locks/a/acquire?wait=301", None, "from 0 to 300"),
        ("POST", "/locks/a/acquire?wait=NaN", None, "finite number"),
        ("POST", "/locks/a/acquire", None, "Tauraft-Session is required"),
        ("PUT", "/kv/k?if_revision=0", {"value": ""}, "if_revision belongs in the JSON body"),
        ("GET", "/kv/k", {"stale": True}, "stale belongs in the URL"),
        ("POST", "/sessions", {"ttl": 0.5}, "from 1 to 3600 s"),
    ],
    ids=lambda value: str(value)[:30],
)
def test_a_malformed_request_is_told_what_is_wrong(
    api: Served, method: str, path: str, body: Any, message: str
) -> None:
    reply = api.send(method, path, body)
    assert (reply.status, reply.json["error"]["outcome"]) == (400, "not-applied")
    assert message in reply.json["error"]["message"]


def test_an_unknown_route_or_method_gets_an_error_in_json(api: Served) -> None:
    assert api.send("GET", "").failure == api.send("GET", "/locks/a/b").failure == (404, "no-such-route")
    reply = api.send("POST", "/kv/k")
    assert (reply.status, reply.headers["allow"]) == (405, "PUT, GET, DELETE")


def test_an_unknown_route_is_answered_with_the_nearest_ones(api: Served) -> None:
    assert "POST /v1/session/keepalive" in api.send("POST", "/session/renew").json["error"]["message"]
    assert "kv, locks" in api.send("POST", "/lock/a/acquire").json["error"]["message"]


def test_the_largest_value_fits_in_base64(api: Served) -> None:
    api.ok("PUT", "/kv/large", {"value_base64": "/" * 1_398_101 + "w=="})
    assert api.cluster.kv.get("large").value == b"\xff" * (1 << 20)


def test_a_body_that_is_declared_too_large_is_refused_before_it_is_sent(api: Served) -> None:
    assert api.send("PUT", "/kv/k", content_length=str(MAX_BODY_BYTES + 1)).failure == (413, "too-large")


def test_a_chunked_body_is_refused_at_the_limit_without_waiting_for_its_end(api: Served) -> None:
    chunk = b"%x\r\n%b\r\n" % (MAX_BODY_BYTES + 1, bytes(MAX_BODY_BYTES + 1))
    assert api.send("PUT", "/kv/k", chunk, transfer_encoding="chunked").failure == (413, "too-large")


def test_a_body_that_does_not_arrive_times_out_with_408(api: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(api_module, "BODY_TIMEOUT_S", 0.01)
    assert api.send("PUT", "/kv/k", content_length="10").failure == (408, "body-timeout")


def test_a_release_succeeds_with_waits_at_their_limit_and_many_idle_connections(api: Served) -> None:
    session, lock = api.session(), api.cluster.lock("busy")
    token = api.ok("POST", "/locks/busy/acquire", **session)["token"]
    with serving(api.cluster, max_connections=16) as small, ExitStack() as stack:
        waits = []
        for _ in range(9):  # the share of one name in 12 waits
            waits.append(stack.enter_context(closing(small.begin("POST", "/locks/busy/acquire?wait=60", **session))))
            wait_until(lambda: len(lock.info().waiters) == len(waits), "the request waits")
        refused = small.send("GET", "/watch/kv")
        assert (*refused.failure, refused.headers["retry-after"]) == (429, "overloaded", "1")
        with small.watch("/watch/kv", token=OPERATOR) as events:
            assert "id" in next(events), "another name still has room"
        host, _, port = small.address.partition(":")
        for _ in range(40):
            stack.enter_context(socket.create_connection((host, int(port))))
        assert get(small.address, "/livez")[0] == 200
        small.ok("POST", "/locks/busy/release", {"token": token}, **session)
        assert finish(waits[0]).status == 200
        with small.watch("/watch/kv") as events:
            assert "id" in next(events)


def test_closing_the_server_withdraws_its_waits(api: Served) -> None:
    lock = api.cluster.lock("closing")
    with lock, ExitStack() as stack:
        with serving(api.cluster) as other:
            stack.enter_context(closing(other.begin("POST", "/locks/closing/acquire?wait=300", **api.session())))
            wait_until(lambda: lock.info().waiters, "the request waits")
        wait_until(lambda: not lock.info().waiters, "the request is withdrawn")
