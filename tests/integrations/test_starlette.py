"""Tests the lifespan and the dependency, using the test client of FastAPI and Starlette."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Annotated, Any

import pytest

pytest.importorskip("fastapi", reason="needs the package fastapi")
pytest.importorskip("httpx2", reason="needs the package httpx2")

from fastapi import Depends, FastAPI, Request, WebSocket
from fastapi.testclient import TestClient
from starlette.applications import Starlette
from starlette.responses import PlainTextResponse
from starlette.routing import Route

import tauraft
from tauraft_integrations.starlette import get_cluster, lifespan

ADDRESS = "tauraft:///web?storage=memory"
OurCluster = Annotated[tauraft.AsyncCluster, Depends(get_cluster)]


async def visit(cluster: OurCluster) -> int:
    return await cluster.counter("visits").add()


def test_endpoints_of_fastapi_get_the_cluster_and_each_start_makes_one() -> None:
    app = FastAPI(lifespan=lifespan(ADDRESS))
    app.post("/visits")(visit)

    @app.websocket("/live")
    async def live(socket: WebSocket, cluster: OurCluster) -> None:
        await socket.accept()
        await socket.send_json(await cluster.counter("visits").get())
        await socket.close()

    for _ in range(2):
        with TestClient(app) as client:
            assert [client.post("/visits").json() for _ in range(2)] == [1, 2]
            with client.websocket_connect("/live") as socket:
                assert socket.receive_json() == 2


def test_an_application_lifespan_runs_inside_the_cluster_lifespan(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TAURAFT_STORAGE", "memory")
    cluster = tauraft.AsyncCluster("/raft/web")

    @asynccontextmanager
    async def prepare(app: Any) -> AsyncIterator[dict[str, Any]]:
        await cluster.kv.put("greeting", b"hello")
        yield {"colour": "red"}

    async def greet(request: Request) -> PlainTextResponse:
        entry = await (await get_cluster(request)).kv.get("greeting")
        assert entry is not None
        return PlainTextResponse(f"{entry.value.decode()} {request.state.colour}")

    with TestClient(Starlette(routes=[Route("/", greet)], lifespan=lifespan(cluster, prepare))) as client:
        assert client.get("/").text == "hello red"


def test_a_request_without_the_lifespan_raises_a_helpful_error() -> None:
    app = FastAPI()
    app.post("/visits")(visit)
    with TestClient(app) as client, pytest.raises(tauraft.Shutdown, match="lifespan="):
        client.post("/visits")


def test_a_lifespan_without_its_decorator_runs_too() -> None:
    """Starlette has long accepted a plain async generator as a lifespan."""
    ran: list[str] = []

    async def prepare(app: Any) -> AsyncIterator[dict[str, Any]]:
        ran.append("begun")
        yield {}
        ran.append("ended")

    with TestClient(Starlette(lifespan=lifespan(ADDRESS, prepare))):  # type: ignore[arg-type]
        assert ran == ["begun"]
    assert ran == ["begun", "ended"]


@pytest.mark.parametrize("kind", [tauraft.Cluster, tauraft.Client])
def test_a_blocking_cluster_object_fails_the_startup_and_names_the_async_one(kind: Any) -> None:
    app = FastAPI(lifespan=lifespan(kind("/raft/x")))
    with pytest.raises(TypeError, match=f"lifespan needs .*Async{kind.__name__}"), TestClient(app):
        pass
