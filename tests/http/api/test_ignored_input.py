"""Input that the API would not act on is refused, unless ignoring it gives the caller a correct result."""

from __future__ import annotations

import http.client
import re

import pytest

from tests.http.api.served import CLIENT, OPERATOR, Served, finish


@pytest.mark.parametrize("header", ["If-Match", "If-None-Match"])
def test_every_route_refuses_a_conditional_write(api: Served, header: str) -> None:
    for path, methods in api.ok("GET", "/openapi.json")["paths"].items():
        for method in methods.keys() - {"get"}:
            reply = api.send(method.upper(), re.sub(r"\{\w+\}", "1", path[3:]), token=OPERATOR, **{header: "*"})
            assert (reply.status, reply.json["error"]["details"]["option"]) == (400, header), path


@pytest.mark.parametrize(
    "header", ["If-Match", "If-None-Match", "If-Unmodified-Since", "Content-Range", "Tauraft-Trace"]
)
def test_a_read_with_an_unsupported_header_gets_the_full_response(api: Served, header: str) -> None:
    api.cluster.kv.put("cached", b"current")
    assert api.ok("GET", "/kv/cached", **{header: '"1"'})["value"] == "current"
    assert "paths" in api.ok("GET", "/openapi.json", **{header: '"1"'})


@pytest.mark.parametrize("method", ["GET", "DELETE"])
def test_a_namespace_in_a_header_must_be_the_one_that_the_request_uses(api: Served, method: str) -> None:
    api.cluster.kv.put("here", b"")
    reply = api.send(method, "/kv/here", tauraft_namespace="/raft/other")
    assert reply.status == 400 and "?namespace=" in reply.json["error"]["message"]
    api.ok(method, "/kv/here", tauraft_namespace=api.cluster.namespace)


@pytest.mark.parametrize("header", ["If-Unmodified-Since", "Content-Range", "Tauraft-Session-Id"])
def test_a_write_with_an_unsupported_header_has_no_effect(api: Served, header: str) -> None:
    reply = api.send("PUT", "/kv/unwritten", {"value": "x"}, **{header: "1"})
    assert reply.status == 400 and reply.json["error"]["message"].startswith(header)
    assert api.cluster.kv.get("unwritten") is None


@pytest.mark.parametrize(("second", "status"), [("first", 200), ("second", 400)])
def test_a_repeated_header_must_have_the_same_value(api: Served, second: str, status: int) -> None:
    connection = http.client.HTTPConnection(api.address)
    connection.putrequest("POST", "/v1/counters/repeated/add")
    connection.putheader("Authorization", f"Bearer {CLIENT}")
    for value in ("first", second):
        connection.putheader("Idempotency-Key", value)
    connection.endheaders()
    assert finish(connection).status == status


@pytest.mark.parametrize(("header", "status"), [("Idempotency-Key", 200), ("Last-Event-ID", 400)])
def test_a_read_is_refused_for_a_repeated_header_only_if_that_changes_the_result(
    api: Served, header: str, status: int
) -> None:
    connection = http.client.HTTPConnection(api.address)
    connection.putrequest("GET", "/v1/counters/repeated")
    connection.putheader("Authorization", f"Bearer {CLIENT}")
    for value in ("1", "2"):
        connection.putheader(header, value)
    connection.endheaders()
    assert finish(connection).status == status


@pytest.mark.parametrize(("second", "status"), [(b"true", 200), (b"1", 400), (b"false", 400)])
def test_a_repeated_field_must_have_the_same_value(api: Served, second: bytes, status: int) -> None:
    body = b'{"value": "x", "ephemeral": %s, "ephemeral": true}' % second
    assert api.send("PUT", "/kv/repeated", body, **api.session()).status == status


def test_a_repeated_field_cannot_cancel_a_condition(api: Served) -> None:
    reply = api.send("PUT", "/kv/twice", b'{"value": "x", "if_revision": 7, "if_revision": null}')
    assert reply.status == 400 and reply.json["error"]["message"].startswith("if_revision appears twice")
