"""Clients that stop reading use a bounded amount of memory, and do not hold up other callers."""

from __future__ import annotations

import asyncio
import http.client
import json
import logging
import socket
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from typing import Any

import anyio
import pytest
import uvicorn
from uvicorn.server import ServerState

from tauraft.http import unsent
from tauraft.http.connections import IS_AUTHENTICATED, connection_class
from tauraft.http.unsent import MAX_CALLER_BYTES, MAX_UNSENT_BYTES, SLICE_BYTES, Backlog, PacedResponse
from tests.http.api.served import CLIENT, OPERATOR, Served, new_cluster, serving
from tests.http.nodes import PATIENCE_S
from tests.polling import wait_until

VALUE = "x" * 1_000_000
KEYS = 4  # their page is larger than the kernel's socket buffers


@pytest.fixture(scope="module")
def cluster() -> Iterator[Any]:
    with new_cluster() as cluster:
        for number in range(KEYS):
            cluster.kv.put(f"large/{number}", VALUE)
        yield cluster


@contextmanager
def stalled(api: Served, path: str = "/kv", token: str = CLIENT) -> Iterator[http.client.HTTPResponse]:
    """Send a request, and read only the headers of its response."""
    host, _, port = api.address.partition(":")
    with closing(http.client.HTTPConnection(api.address)) as connection:
        connection.sock = socket.socket()
        connection.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 16)
        connection.sock.settimeout(PATIENCE_S)
        connection.sock.connect((host, int(port)))
        connection.request("GET", f"/v1{path}", headers={"authorization": f"Bearer {token}"})
        with connection.getresponse() as response:
            yield response


@pytest.mark.slow
def test_a_caller_with_unread_pages_is_refused_large_ones_while_others_are_served(
    cluster: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(unsent, "MAX_CALLER_BYTES", 1)
    with serving(cluster) as api, stalled(api) as first:
        refused = api.send("GET", "/kv")
        assert (*refused.failure, refused.headers["retry-after"]) == (429, "overloaded", "1")
        api.ok("GET", "/kv?prefix=small/")
        assert api.ok("GET", "/kv/large/0", token=OPERATOR)["value"] == VALUE
        assert [entry["value"] for entry in json.load(first)["entries"]] == [VALUE] * KEYS
        api.ok("GET", "/kv/large/0")


def test_a_stalled_stream_is_closed_to_make_room_for_another_caller(
    cluster: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(unsent, "MAX_CALLER_BYTES", 1)
    with serving(cluster) as api, stalled(api, "/watch/kv?since_revision=1") as stream:

        def is_stalled() -> bool:
            # The refusals must outlast an event that is still being sent, because the next one would evict the operator.
            return all(api.send("GET", "/kv/large/0").status == 429 for _ in range(50))

        wait_until(is_stalled, "an event waits for the client")
        monkeypatch.setattr(unsent, "MAX_UNSENT_BYTES", 1)
        api.ok("GET", "/kv/large/0", token=OPERATOR)
        with pytest.raises((http.client.IncompleteRead, ConnectionResetError)):
            stream.read()


def test_a_client_that_reads_nothing_is_disconnected(cluster: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(unsent, "MAX_CALLER_BYTES", 1)
    monkeypatch.setattr(unsent, "SEND_TIMEOUT_S", 0.2)
    with serving(cluster) as api, stalled(api) as response:
        wait_until(lambda: api.send("GET", "/kv/large/0").status == 200, "the unread page is dropped")
        with pytest.raises((http.client.IncompleteRead, ConnectionResetError)):
            response.read()


def test_closing_the_server_does_not_wait_for_a_stalled_reader(cluster: Any, caplog: pytest.LogCaptureFixture) -> None:
    with ExitStack() as stack, serving(cluster) as api:
        stack.enter_context(stalled(api))
    assert [record for record in caplog.records if record.levelno >= logging.WARNING] == []


@dataclass(eq=False)
class Reader:
    caller: str
    is_full: bool = False

    def abort(self) -> None:
        raise AssertionError("the connection was closed")


def test_the_caller_with_most_unsent_bytes_loses_its_stalest_connection() -> None:
    backlog, size = Backlog(), MAX_UNSENT_BYTES // 4
    modest, reading, stale, newest = Reader("modest"), Reader("greedy"), Reader("greedy"), Reader("greedy")
    assert [backlog.add(one, size) for one in (modest, reading, stale, newest)] == [[]] * 4
    backlog.note_progress(reading)
    assert backlog.add(Reader("other"), size) == [stale]


def test_a_single_response_is_never_too_large_and_frees_its_capacity() -> None:
    backlog, reader = Backlog(), Reader("one")
    assert backlog.add(reader, MAX_UNSENT_BYTES + MAX_CALLER_BYTES) == []
    assert not backlog.has_capacity("one")
    backlog.remove(reader)
    assert backlog.has_capacity("one")


def test_an_event_whose_sender_is_cancelled_is_finished_before_the_next_one() -> None:
    sent: list[bytes] = []
    large = b"e" * 3 * SLICE_BYTES

    async def send(message: Any) -> None:
        sent.append(message["body"])

    async def run() -> None:
        paced = PacedResponse(Reader("one"), Backlog(), send)
        first = asyncio.create_task(paced.send({"body": large, "more_body": True}))
        await asyncio.sleep(0)
        first.cancel()
        assert len(sent) == 1
        await paced.send({"body": b"next"})

    asyncio.run(run())
    assert b"".join(sent) == large + b"next"


def test_an_event_that_is_cancelled_after_a_disconnect_is_no_longer_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(unsent, "MAX_CALLER_BYTES", 1)
    connection, ended = connection_class(8, None), asyncio.Event()

    async def stream(scope: Any, receive: Any, send: Any) -> None:
        scope[IS_AUTHENTICATED] = "watcher"
        while (await receive())["type"] != "http.disconnect":
            pass
        with anyio.move_on_after(0):
            await send({"type": "http.response.body", "body": b"e" * 3 * SLICE_BYTES, "more_body": True})
        ended.set()

    async def run() -> None:
        config = uvicorn.Config(stream, log_config=None, ws="none")
        ours, theirs = socket.socketpair()
        with theirs:
            theirs.sendall(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")
        await asyncio.get_running_loop().connect_accepted_socket(lambda: connection(config, ServerState(), {}), ours)
        await asyncio.wait_for(ended.wait(), PATIENCE_S)

    asyncio.run(run())
    assert connection.backlog.has_capacity("token watcher")


def test_an_offer_to_upgrade_to_http_2_is_ignored_without_a_warning(
    cluster: Any, caplog: pytest.LogCaptureFixture
) -> None:
    with serving(cluster) as api:
        api.ok("PUT", "/kv/java", {"value": "1"}, connection="Upgrade, HTTP2-Settings", upgrade="h2c")
        api.ok("DELETE", "/kv/java", connection="Upgrade", upgrade="websocket")
    assert [record for record in caplog.records if record.levelno >= logging.WARNING] == []
