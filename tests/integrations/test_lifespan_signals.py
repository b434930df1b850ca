"""Tests when a ``lifespan`` sends SIGTERM to its server, and when it postpones that signal."""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import signal
import sys
from contextlib import asynccontextmanager, suppress
from types import ModuleType, SimpleNamespace

import anyio
import pytest

pytest.importorskip("starlette", reason="needs the package starlette")

import tauraft
from tauraft.facade import server_process
from tauraft_integrations.starlette import lifespan
from tests.async_tests import on_both_backends
from tests.polling import until

pytestmark = pytest.mark.slow


@pytest.fixture
def signals():
    """Handle SIGTERM as a server does, and return the signals that have come."""
    received = []
    before = signal.signal(signal.SIGTERM, lambda number, frame: received.append(number))
    yield received
    signal.signal(signal.SIGTERM, before)


def locking(*, catches=()):
    cluster = tauraft.AsyncCluster("/raft/web", storage="memory", expect=1)

    @asynccontextmanager
    async def inside(_):
        with suppress(*catches):
            async with cluster.lock("server"):
                yield

    return cluster, lifespan(cluster, inside)(None)


async def lose_lock(cluster, running):
    with suppress(tauraft.LockLost):
        async with running:
            await cluster.lock("server").break_("a test")
            await anyio.sleep_forever()


@pytest.mark.parametrize("catches", [(), (tauraft.LockLost,)], ids=["raised", "caught"])
@on_both_backends
async def test_a_lifespan_that_loses_its_lock_stops_the_server(signals, catches):
    await lose_lock(*locking(catches=catches))
    assert signals == [signal.SIGTERM]


@pytest.mark.backend("asyncio")
async def test_a_lifespan_in_a_fixture_or_a_test_clients_thread_sends_no_signal(request, monkeypatch):
    monkeypatch.setattr(signal, "raise_signal", lambda number: pytest.fail("a signal was sent"))
    await lose_lock(*locking())
    request.getfixturevalue("signals")
    await asyncio.to_thread(asyncio.run, lose_lock(*locking()))


@pytest.mark.backend("asyncio")
async def test_a_lifespan_that_is_ended_from_outside_sends_no_signal(signals):
    with pytest.raises(KeyError):
        async with locking()[1]:
            raise KeyError
    with anyio.CancelScope() as scope:
        async with locking()[1]:
            scope.cancel()
            await anyio.sleep_forever()
    async with lifespan("tauraft:///web?storage=memory")(None) as state:
        await state["tauraft"].close()
        await asyncio.sleep(0)
    assert not signals


@pytest.mark.backend("asyncio")
async def test_a_hypercorn_worker_that_loses_its_lock_exits_with_the_status_that_has_it_replaced(monkeypatch):
    endings = []
    monkeypatch.setitem(sys.modules, "hypercorn.asyncio.run", ModuleType("run"))
    monkeypatch.setattr(multiprocessing, "parent_process", lambda: SimpleNamespace(is_alive=lambda: True))
    monkeypatch.setattr(signal, "raise_signal", endings.append)
    monkeypatch.setattr(os, "_exit", endings.append)
    await lose_lock(*locking())
    assert endings == [0]


@pytest.mark.backend("asyncio")
async def test_a_hypercorn_worker_postpones_sigterm_for_a_limited_time(monkeypatch):
    terminations = []
    monkeypatch.setitem(sys.modules, "hypercorn.asyncio.run", ModuleType("run"))
    monkeypatch.setattr(multiprocessing, "parent_process", lambda: SimpleNamespace(is_alive=lambda: True))
    monkeypatch.setattr(server_process, "HYPERCORN_SHUTDOWN_S", 0.05)
    monkeypatch.setattr(server_process, "_terminate", lambda: terminations.append(None))
    async with lifespan(tauraft.AsyncCluster("/raft/web", storage="memory", expect=1, shutdown_timeout=0.05))(None):
        signal.getsignal(signal.SIGTERM)(signal.SIGTERM, None)
        assert not terminations
        await until(lambda: terminations)
    assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
