"""With the configuration of docs/http/proxies.md, a write that nginx resends takes effect once. This needs nginx."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from socketserver import StreamRequestHandler, ThreadingTCPServer
from typing import TypeAlias

import pytest

from tests.http.api.proxies import running_proxies
from tests.http.api.served import Served

pytestmark = [pytest.mark.slow, pytest.mark.counterpart]
# While this list is not empty, a member fails before it answers, and the list's last function runs at that moment.
Failures: TypeAlias = list[Callable[[], object]]


@contextmanager
def failing_member(address: str, failures: Failures) -> Iterator[str]:
    """Relay requests to ``address``, and yield the relay's own address."""
    host, _, port = address.partition(":")

    class Relay(StreamRequestHandler):
        def handle(self) -> None:
            head = b"".join(iter(self.rfile.readline, b"\r\n"))
            size = int(head.lower().partition(b"content-length:")[2].partition(b"\r")[0] or 0)
            with socket.create_connection((host, int(port))) as member, member.makefile("rb") as answer:
                member.sendall(head + b"Connection: close\r\n\r\n" + self.rfile.read(size))
                response = answer.read()
            if failures:
                failures.pop()()
            else:
                self.wfile.write(response)

    with ThreadingTCPServer(("127.0.0.1", 0), Relay) as relay:
        threading.Thread(target=relay.serve_forever, args=(0.01,)).start()
        try:
            yield f"127.0.0.1:{relay.server_address[1]}"
        finally:
            relay.shutdown()


@pytest.fixture
def failures() -> Failures:
    return []


@pytest.fixture
def nginx(api: Served, failures: Failures, tmp_path: Path) -> Iterator[Served]:
    with ExitStack() as stack:
        members = [stack.enter_context(failing_member(api.address, failures)) for _ in range(3)]
        yield Served(api.cluster, stack.enter_context(running_proxies(tmp_path, members, ["nginx"]))["nginx"])


@pytest.mark.parametrize(("method", "body"), [("PUT", {"value": "earlier"}), ("DELETE", None)])
def test_a_resent_write_does_not_undo_a_later_one(
    nginx: Served, failures: Failures, method: str, body: dict[str, str] | None
) -> None:
    failures.append(lambda: nginx.cluster.kv.put(method, b"later"))
    nginx.ok(method, f"/kv/{method}", body)
    assert nginx.ok("GET", f"/kv/{method}")["value"] == "later"


def test_a_resent_conditional_write_reports_its_success(nginx: Served, failures: Failures) -> None:
    failures.append(lambda: None)
    nginx.ok("PUT", "/kv/new", {"value": "", "if_revision": "0"})
    assert not failures


def test_equal_writes_without_an_idempotency_key_both_take_effect(nginx: Served) -> None:
    assert nginx.ok("PUT", "/kv/twice", {"value": ""}) != nginx.ok("PUT", "/kv/twice", {"value": ""})


@pytest.mark.parametrize(("method", "path"), [("PUT", "/kv/retried"), ("POST", "/counters/retried/add")])
def test_the_callers_own_idempotency_key_is_passed_on(nginx: Served, method: str, path: str) -> None:
    body = {"value": ""} if method == "PUT" else None
    first, retry = (nginx.ok(method, path, body, idempotency_key=f"own-{method}") for _ in range(2))
    assert first == retry
