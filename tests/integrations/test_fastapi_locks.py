"""Tests the dependency ``locked``, which holds a lock around a route of FastAPI and its commit (SAFETY 126)."""

import asyncio
from contextlib import asynccontextmanager
from typing import Annotated

import anyio
import httpx2
import pytest
from fastapi import BackgroundTasks, Depends, FastAPI, Request
from fastapi.responses import JSONResponse
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session

import tauraft
from tauraft.testing import AsyncMemoryCluster
from tauraft_integrations.starlette import lifespan, locked
from tests.async_tests import on_both_backends

pytestmark = [pytest.mark.backend("asyncio"), pytest.mark.dependency_internals]
WAITERS = 200


@asynccontextmanager
async def serving(app):
    """Start ``app``, and yield a client that sees only what a real one would, which is the response."""

    async def with_state(scope, receive, send):
        await app({**scope, "state": dict(state)}, receive, send)

    transport = httpx2.ASGITransport(with_state, raise_app_exceptions=False)
    async with app.router.lifespan_context(app) as state, httpx2.AsyncClient(transport=transport) as client:
        client.base_url = "http://bank"
        yield client


@pytest.fixture
def cluster():
    return AsyncMemoryCluster()


@pytest.fixture
def app(cluster):
    app = FastAPI(lifespan=lifespan(cluster))

    @app.exception_handler(tauraft.TauraftError)
    async def failed(request, error):
        return JSONResponse(type(error).__name__, status_code=503)

    return app


def account_name(id: int) -> str:
    return f"account/{id}"


@pytest.mark.parametrize("fails", [False, True], ids=["commits", "fails"])
@pytest.mark.parametrize("scope", ["function", "request"])
@pytest.mark.parametrize("order", [1, -1], ids=["lock first", "session first"])
@pytest.mark.parametrize("is_async", [False, True], ids=["def", "async def"])
async def test_a_session_commits_under_the_lock_and_before_the_response(app, cluster, is_async, order, scope, fails):
    steps = []

    def commit(is_locked):
        steps.append(f"commit, locked: {is_locked}")
        if fails:
            raise OSError("the database has gone")

    def sync_session():  # tauraft sees no transaction, as with a bare driver
        yield
        commit(cluster.blocking.lock("account/1").locked())

    async def async_session():
        async with anyio.create_task_group():  # its cancel scope must nest with that of the lock
            yield
        commit(await cluster.lock("account/1").locked())

    async def after_response():
        steps.append(f"background, locked: {await cluster.lock('account/1').locked()}")

    def sync_route(tasks: BackgroundTasks):
        tasks.add_task(after_response)

    async def async_route(tasks: BackgroundTasks):
        tasks.add_task(after_response)

    session = Depends(async_session if is_async else sync_session, scope=scope)
    dependencies = [Depends(locked(account_name)), session][::order]
    app.post("/accounts/{id}", dependencies=dependencies)(async_route if is_async else sync_route)
    async with serving(app) as client:
        assert (await client.post("/accounts/01")).status_code == (500 if fails else 200)
        assert not await cluster.lock("account/1").locked()
    assert steps == ["commit, locked: True", *([] if fails else ["background, locked: False"])]


@pytest.mark.parametrize("order", [1, -1], ids=["lock first", "session first"])
async def test_a_lost_lock_rolls_the_transaction_back_and_fails_the_request(app, cluster, tmp_path, order):
    engine = create_engine(f"sqlite:///{tmp_path}/bank.db")
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE deposits (amount)"))

    def get_session():
        with Session(engine) as session, session.begin():
            yield session

    lock, database = Depends(locked("bank")), Depends(get_session)

    @app.post("/deposits", dependencies=[lock, database][::order])
    def deposit(session: Annotated[Session, database]):
        session.execute(text("INSERT INTO deposits VALUES (100)"))
        cluster.blocking.lock("bank").break_("a test")

    async with serving(app) as client:
        response = await client.post("/deposits")
    with engine.begin() as connection:
        stored = connection.scalar(text("SELECT count(*) FROM deposits"))
    engine.dispose()
    assert (response.status_code, response.json(), stored) == (503, "LockLost", 0)


async def test_a_lost_lock_cancels_an_async_route(app, cluster):
    @app.post("/", dependencies=[Depends(locked("bank"))])
    async def hang():
        await cluster.lock("bank").break_("a test")
        await anyio.sleep_forever()

    async with serving(app) as client:
        assert (await client.post("/")).json() == "LockLost"
        assert not await cluster.lock("bank").locked()


async def test_200_def_requests_wait_for_one_lock_while_its_holder_needs_a_thread(app, cluster):
    served = []

    async def wait_for_all_others():
        while not served and len((await cluster.lock("account/1").info()).waiters) < WAITERS - 1:
            await anyio.sleep(0.01)

    @app.post("/accounts/{id}", dependencies=[Depends(locked(account_name)), Depends(wait_for_all_others)])
    def deposit():
        served.append(cluster.blocking.counter("deposits").add())

    async with serving(app) as client:
        responses = await asyncio.gather(*[client.post("/accounts/1") for _ in range(WAITERS)])
    assert {response.status_code for response in responses} == {200} and served == list(range(1, WAITERS + 1))


@on_both_backends
async def test_two_locks_outlast_a_dependency_between_them(app, cluster):
    async def of_request(request: Request) -> str:
        return request.query_params["to"]

    async def session():
        yield
        states.extend([await cluster.lock(name).locked() for name in "ab"])

    @app.post("/", dependencies=[Depends(locked("a")), Depends(session)])
    def transfer(hold: Annotated[tauraft.AsyncHold, Depends(locked(of_request))]):
        return hold.name

    states = []
    async with serving(app) as client:
        assert (await client.post("/?to=b")).json() == "b"
        states += [await cluster.lock(name).locked() for name in "ab"]
    assert states == [True, True, False, False]


async def test_a_request_acquires_a_lock_once_if_two_dependencies_name_it(app, cluster):
    @app.post("/accounts/{id}")
    def transfer(
        source: Annotated[tauraft.AsyncHold, Depends(locked("account/1"))],
        target: Annotated[tauraft.AsyncHold, Depends(locked(account_name))],
    ):
        return source is target

    async with serving(app) as client:
        assert [(await client.post(f"/accounts/{id}")).json() for id in (1, 2)] == [True, False]
        assert not await cluster.lock("account/1").locked()


async def test_a_route_with_yield_is_refused_because_it_would_run_without_the_lock(app):
    @app.exception_handler(TypeError)
    async def refused(request, error):
        return JSONResponse(str(error), status_code=500)

    @app.get("/def", dependencies=[Depends(locked("chat"))])
    def sync_stream():
        yield 1

    @app.get("/async", dependencies=[Depends(locked("chat"))])
    async def async_stream():
        yield 1

    async with serving(app) as client:
        for path in ("/def", "/async"):
            assert "a route with `yield`" in (await client.get(path)).text


async def test_a_timeout_fails_the_request_and_ends_the_earlier_dependencies(app, cluster):
    ended = []

    async def session():
        try:
            yield
        finally:
            ended.append("session")

    dependencies = [Depends(session, scope="function"), Depends(locked("a")), Depends(locked("b", timeout=0))]
    app.post("/", dependencies=dependencies)(lambda: None)
    async with serving(app) as client, cluster.lock("b"):
        assert (await client.post("/")).json() == "WaitTimeout"
        assert ended == ["session"] and not await cluster.lock("a").locked()


def test_a_name_function_must_annotate_its_parameters():
    with pytest.raises(TypeError, match=r"'id' .* has no annotation"):
        locked(lambda id: f"account/{id}")


async def test_the_dependency_refuses_to_run_without_the_exit_stacks_of_fastapi(cluster):
    async with cluster:
        with pytest.raises(RuntimeError, match=r"FastAPI 0\.121"):
            await locked("bank")(Request({"type": "http", "endpoint": account_name}), cluster, "bank")
        assert not await cluster.lock("bank").locked()
