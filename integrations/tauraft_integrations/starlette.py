"""Starlette and FastAPI integration: starts and closes the cluster with the application, and provides it to endpoints.

    app = FastAPI(lifespan=lifespan("tauraft:///shop"))

    @app.post("/orders")
    async def order(cluster: Annotated[tauraft.AsyncCluster, Depends(get_cluster)]): ...

Each worker process of a server runs the lifespan after it is forked, so each has its own session.
"""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any, Final, TypeAlias, cast

from starlette.requests import HTTPConnection

import tauraft
from tauraft_integrations.clusters import Address

STATE: Final = "tauraft"

Lifespan: TypeAlias = Callable[[Any], AbstractAsyncContextManager[Mapping[str, Any] | None]]


def lifespan(
    cluster: str | tauraft.AsyncCluster | tauraft.AsyncClient, inside: Lifespan | None = None
) -> Callable[[Any], AbstractAsyncContextManager[dict[str, Any]]]:
    """Return a ``lifespan`` that starts the cluster with the application and closes it at shutdown.

    ``cluster`` is either a ``tauraft://`` address, from which each startup creates a new cluster object, or an
    unstarted cluster object. Pass an object if you declare jobs with ``@cluster.cron``. ``inside`` is an optional
    lifespan of your own, which is entered after the cluster has started.

    If the node fails, or ``inside`` ends early because of a lost hold or a failed task, the process logs the cause and
    exits, so that its server or supervisor can replace it. Under a test client, it does not.

    This process takes cron runs only after the startup of ``inside``. Before its shutdown, runs and claimed queue items
    get ``shutdown_timeout`` to finish, and no new ones begin. Under gunicorn, the shutdown begins after at most 15 s,
    and they get the remaining time after it. These rules let ``inside`` wait for work of its own:

    - A job that it triggers or creates runs at once. Declared jobs with ``run_now=True`` wait for the startup for at
      most 20 s, and all others for five minutes.
    - If other runs of that job's function use up the function's ``concurrency``, they begin after 20 s.
    - Its shutdown code can claim items. Workers that it has not stopped get items again after 1 s.
    """
    address = Address.parse(cluster)[0] if isinstance(cluster, str) else None
    if inspect.isasyncgenfunction(inside):  # its decorator was forgotten
        inside = asynccontextmanager(inside)

    @asynccontextmanager
    async def run(app: Any) -> AsyncIterator[dict[str, Any]]:
        if isinstance(cluster, tauraft.Primitives):
            raise TypeError(
                f"lifespan needs an async cluster object, got a blocking {type(cluster).__name__}; pass a "
                "tauraft.AsyncCluster, a tauraft.AsyncClient or a tauraft:// address"
            )
        made = cast("tauraft.AsyncCluster", cluster if address is None else address.make_async())
        async with made._around(None if inside is None else lambda: inside(app)) as state:
            yield {**(state or {}), STATE: made}

    return run


async def get_cluster(connection: HTTPConnection) -> tauraft.AsyncCluster:
    """Return the application's cluster object. Use ``Depends(get_cluster)`` or ``await get_cluster(request)``."""
    cluster: tauraft.AsyncCluster | None = getattr(connection.state, STATE, None)
    if cluster is None:
        raise tauraft.Shutdown(
            'this application has no cluster: create the app with lifespan=lifespan("tauraft:///name"), '
            "and in tests use `with TestClient(app)` so that the lifespan runs"
        )
    return cluster
