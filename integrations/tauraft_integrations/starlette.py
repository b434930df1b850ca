"""Starlette and FastAPI integration: starts and closes the cluster with the application, and provides it to routes.

    app = FastAPI(lifespan=lifespan("tauraft:///shop"))

    @app.post("/orders")
    async def order(cluster: Annotated[tauraft.AsyncCluster, Depends(get_cluster)]): ...

Each worker process of a server runs the lifespan after it is forked, so each has its own session.
"""

from __future__ import annotations

import inspect
from annotationlib import Format
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from datetime import timedelta
from typing import Any, Final, Literal, TypeAlias, cast

from starlette.requests import HTTPConnection

import tauraft
from tauraft_integrations.clusters import Address

STATE: Final = "tauraft"
_HOLDS: Final = "tauraft.holds"  # the key, in a request's scope, of the holds that ``locked`` has acquired for it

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


def locked(
    name: str | Callable[..., str | Awaitable[str]],
    *,
    timeout: float | timedelta | None = None,
    ttl: float | timedelta | None = None,
    lock_delay: float | timedelta = 0,
    priority: int = 0,
    reason: str | None = None,
    on_loss: Literal["cancel", "signal"] = "cancel",
) -> Callable[..., Awaitable[tauraft.AsyncHold]]:
    """Return a FastAPI dependency that holds a lock around a ``def`` or ``async def`` route. Its value is the hold.

        def account_name(id: int) -> str:
            return f"account/{id}"

        @app.post("/accounts/{id}", dependencies=[Depends(locked(account_name, timeout=10))])
        def deposit(id: int, session: Annotated[Session, Depends(get_session)]): ...

    ``name`` is the lock's name, or a dependency that returns it. Each parameter of that function needs an annotation.
    The other options are those of ``cluster.lock``. A request waits for the lock without a thread.

    When the route returns, all of its dependencies with ``yield`` end, whatever their order or ``scope``. The lock is
    released next, and the response is sent last. A dependency that commits therefore does so under the lock, and its
    error reaches the caller. A streamed body or a background task has neither the lock nor those dependencies. A route
    with ``yield`` therefore raises ``TypeError``.

    If several of these dependencies have one name, the request acquires that lock once, with the options of the first.
    The route itself must not acquire the lock again, or release the hold. This needs FastAPI 0.121 or later.
    """
    from fastapi import Depends

    async def constant_name() -> object:
        return name

    if not isinstance(name, str):
        _check_name_function(name)
    name_dependency = Depends(constant_name if isinstance(name, str) else name)
    cluster_dependency = Depends(get_cluster)

    async def hold_lock(
        connection: HTTPConnection, cluster: tauraft.AsyncCluster = cluster_dependency, key: str = name_dependency
    ) -> tauraft.AsyncHold:
        endpoint = inspect.unwrap(connection.scope["endpoint"])
        if inspect.isgeneratorfunction(endpoint) or inspect.isasyncgenfunction(endpoint):
            raise TypeError(
                "locked() releases its lock before the response, so it cannot protect a route with `yield`, which runs "
                "during the response; acquire the lock inside that route instead"
            )
        holds: dict[str, tauraft.AsyncHold] = connection.scope.setdefault(_HOLDS, {})
        if key in holds:  # the caller's input can make two names equal, as in a transfer from an account to itself
            return holds[key]
        lock = cluster.lock(
            key, timeout=timeout, ttl=ttl, lock_delay=lock_delay, priority=priority, reason=reason, on_loss=on_loss
        )
        before_response, after_response = _exit_stacks(connection)
        # All dependencies that have begun move to one stack with the lock's block, so that their cancel scopes nest.
        after_response.push_async_exit(before_response.pop_all())
        hold = await after_response.enter_async_context(lock)
        # The earlier dependencies end after that block. A second block keeps the lock until they have committed too.
        hold.reenter()
        await before_response.enter_async_context(hold)
        before_response.callback(holds.pop, key)  # a middleware may run the request again with the same scope
        before_response.push_async_exit(after_response)
        holds[key] = hold
        return hold

    return hold_lock


def _check_name_function(function: Callable[..., object]) -> None:
    """Refuse a parameter that FastAPI would pass as raw text, because "/accounts/1" and "/accounts/01" are one row."""
    if not callable(function):
        raise TypeError(f"name must be a str or a function that returns one, got {type(function).__name__}")
    for parameter in inspect.signature(function, annotation_format=Format.STRING).parameters.values():
        if parameter.annotation is parameter.empty and parameter.default is parameter.empty:
            raise TypeError(
                f"the parameter {parameter.name!r} of the lock's name function has no annotation, so two spellings of "
                "one value would get different locks; annotate it as in the route, as in `def name(id: int) -> str`, "
                "or take `request: Request`"
            )


def _exit_stacks(connection: HTTPConnection) -> tuple[AsyncExitStack, AsyncExitStack]:
    """Return FastAPI's stacks of the dependencies that end before the response is sent, and of those that end after it.

    FastAPI has no public way to end the latter early. A session's dependency is one of them by default, so its commit
    would fail after the caller has got status 200 (SAFETY 126).
    """
    try:
        return connection.scope["fastapi_function_astack"], connection.scope["fastapi_inner_astack"]
    except KeyError:
        raise RuntimeError(
            "locked() cannot end this route's dependencies before the response, so a failed commit would go unnoticed. "
            "It needs FastAPI 0.121 or later; if you have that, upgrade tauraft, or acquire the lock inside the route"
        ) from None
