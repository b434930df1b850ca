"""A cluster in memory with its HTTP server, and a small client of the JSON API."""

from __future__ import annotations

import http.client
import json
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from typing import Any, Final

import tauraft
import tauraft.http
from tauraft.http.tokens import Bearer, make_token
from tauraft.keys import Key, Rank
from tests.http.nodes import PATIENCE_S

KEY: Final = Key(Rank.MEMBER, b"k" * 32)
CLIENT: Final = make_token(KEY, Bearer(Rank.CLIENT, "tester"))
OPERATOR: Final = make_token(KEY, Bearer(Rank.OPERATOR, "admin"))


@dataclass(frozen=True)
class Reply:
    status: int
    json: Any
    headers: Any

    @property
    def failure(self) -> tuple[int, str]:
        return self.status, self.json["error"]["code"]


@dataclass(frozen=True)
class Served:
    cluster: Any
    address: str

    def begin(
        self, method: str, path: str, body: Any = None, *, token: str | None = CLIENT, **headers: str
    ) -> http.client.HTTPConnection:
        """Send a request without waiting for its response. ``last_event_id=`` becomes ``last-event-id:``."""
        sent = {name.replace("_", "-"): value for name, value in headers.items()}
        if token is not None:
            sent["authorization"] = f"Bearer {token}"
        connection = http.client.HTTPConnection(self.address, timeout=PATIENCE_S)
        connection.request(
            method, f"/v1{path}", body if body is None or type(body) is bytes else json.dumps(body), sent
        )
        return connection

    def send(self, method: str, path: str, body: Any = None, **options: Any) -> Reply:
        return finish(self.begin(method, path, body, **options))

    def ok(self, method: str, path: str, body: Any = None, **options: Any) -> Any:
        reply = self.send(method, path, body, **options)
        assert reply.status == 200, reply.json
        return reply.json

    def session(self) -> dict[str, str]:
        """Open a session, and return the keyword argument with which requests use it."""
        return {"tauraft_session": self.ok("POST", "/sessions", {"ttl": 600})["session"]}

    @contextmanager
    def watch(self, path: str, *, with_progress: bool = False, **options: Any) -> Iterator[Iterator[dict[str, Any]]]:
        """Yield a stream's events. Later positions can come at any time, so they are left out unless they are asked for."""
        with closing(self.begin("GET", path, **options)) as connection, connection.getresponse() as response:
            assert (response.status, response.headers["content-type"]) == (200, "text/event-stream")
            events = enumerate(_events(response))
            yield (one for number, one in events if with_progress or not number or one.get("event") != "position")


def _events(response: http.client.HTTPResponse) -> Iterator[dict[str, Any]]:
    event: dict[str, Any] = {}
    for line in response:
        name, _, value = line.decode().rstrip("\n").partition(": ")
        if value:
            event[name] = json.loads(value) if name == "data" else value
        elif event:
            yield event
            event = {}


def finish(connection: http.client.HTTPConnection) -> Reply:
    with closing(connection), connection.getresponse() as response:
        return Reply(response.status, json.load(response), response.headers)


def new_cluster(namespace: str = "/raft/api", **options: Any) -> tauraft.Cluster:
    keys = {} if "key_file" in options else {"encryption_key": KEY.secret}
    return tauraft.Cluster(namespace, storage="memory", timeout=PATIENCE_S, session_ttl=600, **keys | options)


@contextmanager
def serving(cluster: Any, address: str = "127.0.0.1:0", **options: Any) -> Iterator[Served]:
    with tauraft.http.serve(cluster, address, **options) as server:
        yield Served(cluster, f"127.0.0.1:{server.address.rpartition(':')[2]}")
