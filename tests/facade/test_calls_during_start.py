"""Tests calls that another thread or an HTTP client makes before the start has created a session."""

from __future__ import annotations

import threading
from contextlib import asynccontextmanager

import pytest
import trio

from tauraft import errors
from tauraft.facade._blocking.caller import Caller
from tauraft.facade._blocking.primitives import Primitives
from tauraft_plugins.kv.fsm import KeyValue
from tests.facade.concurrency import InThread
from tests.server.service.machine_replica import MachineHost

CALLS = {
    "command": lambda cluster: cluster.kv.put("k", b""),
    "query": lambda cluster: cluster.kv.get("k"),
    "watch": lambda cluster: cluster.kv.watch("k").__enter__(),
    "whoami": lambda cluster: cluster.whoami(),
}


@pytest.mark.parametrize("call", CALLS)
def test_a_call_before_the_first_session_fails_and_sends_nothing(call):
    is_opening, may_open = threading.Event(), threading.Event()

    @asynccontextmanager
    async def open_slowly(engine):
        is_opening.set()
        await trio.to_thread.run_sync(may_open.wait)
        async with MachineHost([KeyValue]).open(engine) as host:
            yield host

    cluster = Primitives("/raft/test", Caller(open_slowly, timeout=5, session_ttl=60, label="test"))
    start = InThread(cluster.start)
    try:
        assert is_opening.wait(30)
        with pytest.raises(errors.NoLeader, match="still starting"):
            InThread(lambda: CALLS[call](cluster)).value()
        may_open.set()
        start.value()
        assert cluster.kv.get("k") is None
    finally:
        may_open.set()
        cluster.close()
