"""Tests that the lock of a FastAPI dependency covers the writes of its route (SAFETY 126).

These tests fail if FastAPI no longer calls the private functions that the hooks wrap.
"""

from typing import Any

import pytest

from tauraft.testing import MemoryCluster

pytest.importorskip("sqlalchemy", reason="needs the package sqlalchemy")
pytest.importorskip("fastapi", reason="needs the package fastapi")
from fastapi import Depends, FastAPI
from fastapi.testclient import TestClient
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session


def in_block(cluster):
    with cluster.lock("stock", timeout=0):
        yield


def without_block(cluster):
    hold = cluster.lock("stock", timeout=0).acquire()
    yield
    hold.release()


@pytest.fixture
def engine(tmp_path):
    engine = create_engine(f"sqlite:///{tmp_path}/db", future=True, connect_args={"check_same_thread": False})
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE sales (n INTEGER)"))
    yield engine
    engine.dispose()


@pytest.fixture
def cluster():
    with MemoryCluster() as cluster:
        yield cluster


def sell(session):
    session.execute(text("INSERT INTO sales VALUES (1)"))


def session_dependency(cluster, engine, states):
    """Return a dependency that records whether the lock is held before and after its commit."""

    def get_session():
        with Session(engine) as session:
            yield session
            states.append(cluster.lock("stock").locked())
            session.commit()
            states.append(cluster.lock("stock").locked())

    return Depends(get_session)


@pytest.mark.parametrize("route", ["/def", "/async"])
@pytest.mark.parametrize("is_async", [False, True], ids=["def", "async"])
@pytest.mark.parametrize("locking", [in_block, without_block])
def test_the_lock_of_a_dependency_is_kept_until_the_session_commits(cluster, engine, locking, is_async, route):
    def blocking_lock():
        yield from locking(cluster)

    async def async_lock():
        for _ in locking(cluster):
            yield

    app, states = FastAPI(), []
    get_session, lock = session_dependency(cluster, engine, states), Depends(async_lock if is_async else blocking_lock)

    @app.post("/def")
    def blocking_route(session: Any = get_session, _: Any = lock):
        sell(session)

    @app.post("/async")
    async def async_route(session: Any = get_session, _: Any = lock):
        sell(session)

    with TestClient(app) as client:
        client.post(route)
    assert states == [True, False]


def test_a_route_gets_the_lock_that_its_session_keeps_for_a_dependency(cluster, engine):
    app, states = FastAPI(), []
    get_session = session_dependency(cluster, engine, states)

    def sell_under_lock(session: Any = get_session):
        with cluster.lock("stock", timeout=0):
            sell(session)

    app.post("/", dependencies=[Depends(sell_under_lock)])(sell_under_lock)
    with TestClient(app) as client:
        client.post("/")
    assert states == [True, False]
