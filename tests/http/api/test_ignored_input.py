"""Input that the API would not act on is refused."""

from __future__ import annotations

import http.client
import re

import pytest

from tests.http.api.served import CLIENT, OPERATOR, Served, finish


@pytest.mark.parametrize("header", ["If-Match", "If-None-Match"])
def test_every_route_refuses_a_conditional_request(api: Served, header: str) -> None:
    paths = api.ok("GET", "/openapi.json")["paths"] | {"/v1/openapi.json": ["get"]}
    for path, methods in paths.items():
        for method in methods:
            reply = api.send(method.upper(), re.sub(r"\{\w+\}", "1", path[3:]), token=OPERATOR, **{header: "*"})
            assert (reply.status, reply.json["error"]["details"]["option"]) == (400, header), path


@pytest.mark.parametrize("header", ["If-Unmodified-Since", "Content-Range", "Tauraft-Namespace"])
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


def test_a_repeated_field_cannot_cancel_a_condition(api: Served) -> None:
    reply = api.send("PUT", "/kv/twice", b'{"value": "x", "if_revision": 7, "if_revision": null}')
    assert reply.status == 400 and reply.json["error"]["message"].startswith("if_revision appears twice")
