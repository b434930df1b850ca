"""Tests that a hold is lost when its facade closes or its node fails, and is not valid in a forked child.

The file also covers an event loop that stops and a machine that sleeps. Covers: SAFETY 2 to 6.
"""

from __future__ import annotations

import asyncio
import os
import threading
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, closing

import pytest
import trio

from tauraft import errors
from tauraft.engine import engine as engine_room
from tauraft.engine.bridge.calls import mailbox_here
from tauraft.engine.engine import Engine
from tauraft.facade._blocking.caller import Caller
from tauraft.facade._blocking.primitives import Primitives
from tauraft.server.state_machine.sessions.store import SessionEvent
from tauraft.util import system
from tauraft_plugins.locks.fsm import Locks
from tauraft_plugins.semaphores.fsm import Semaphores
from tests.server.service.machine_replica import MachineHost


class FailingHost(MachineHost):
    """A node that crashes with a disk error when ``fail`` is set."""

    def __init__(self) -> None:
        super().__init__([Locks, Semaphores])
        self.fail: trio.Event

    @asynccontextmanager
    async def open(self, engine: Engine) -> AsyncIterator[MachineHost]:
        self.fail = trio.Event()

        async def watch() -> None:
            await self.fail.wait()
            raise OSError(5, "Input/output error")

        async with super().open(engine) as host, trio.open_nursery() as nursery:
            nursery.start_soon(watch)
            yield host
            nursery.cancel_scope.cancel()


def started(host: MachineHost) -> Primitives:
    return Primitives("/raft/test", Caller(host.open, timeout=5, session_ttl=10, label=None)).start()


def test_close_marks_holds_as_lost_before_the_cluster_releases_them() -> None:
    host = MachineHost([Locks, Semaphores])
    with closing(started(host)) as other:
        cluster = started(host)
        hold, brief = cluster.lock("x").acquire(), cluster.lock("y", ttl=60).acquire()
        permit = cluster.semaphore("s", 1).acquire()  # only the end of the session releases this permit
        lost_when_ended: list[bool] = []

        class Listener:
            def applied(self, index: int, outcomes: object, events: Sequence[SessionEvent]) -> None:
                lost_when_ended.extend(permit.lost.is_set() for event in events if event.kind == "ended")

            def leader_changed(self, leader: object) -> None: ...

        assert host.replica is not None
        host.replica.add_listener(Listener())
        cluster.close()
        assert lost_when_ended == [True], "its holder knew before the cluster gave it away"
        assert other.lock("x").try_acquire() is not None, "it is somebody else's now"
        for lost in (hold, brief, permit):
            assert lost.lost.is_set()
            with pytest.raises(errors.LockLost):
                lost.check()
        assert not cluster.session.lost.is_set(), "given back, not lost"


def test_a_node_failure_loses_the_holds_and_raises_shutdown_with_the_cause() -> None:
    host = FailingHost()
    cluster = started(host)
    hold, permit = cluster.lock("x").acquire(), cluster.semaphore("s", 1).acquire()
    told: list[BaseException] = []

    def wait() -> None:
        try:
            cluster.lock("x").acquire()
        except errors.TauraftError as error:
            told.append(error)

    waiting = threading.Thread(target=wait)
    waiting.start()
    cluster._caller.engine.post(lambda _: host.fail.set(), None)
    for held in (hold, permit):
        assert held.lost.wait(5)
        with pytest.raises(errors.LockLost):
            held.check()
    waiting.join(5)
    assert type(told[0]) is errors.Shutdown and "Input/output error" in str(told[0])
    with pytest.raises(errors.Shutdown, match="Input/output error"):
        cluster.lock("x").acquire()
    cluster.close()


def test_hold_check_raises_forked_process_in_a_forked_child() -> None:
    with closing(started(MachineHost([Locks]))) as cluster:
        hold = cluster.lock("x").acquire()
        child = os.fork()
        if child == 0:
            code = 1
            try:
                hold.check()
            except errors.ForkedProcess:
                code = 0
            finally:
                os._exit(code)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
        hold.check()


def test_a_loop_that_stops_before_waking_the_engine_does_not_block_other_posts() -> None:
    engine = Engine()
    engine.start()
    loop = asyncio.new_event_loop()
    done = [threading.Event(), threading.Event()]

    def post_and_stop() -> None:
        engine.post_from_loop(lambda _: done[0].set(), None, mailbox_here())
        loop.stop()

    try:
        loop.call_soon(post_and_stop)
        loop.run_forever()
        engine.post(lambda _: done[1].set(), None)
        assert done[1].wait(5), "another thread's post wakes the engine all the same"
        assert done[0].is_set()
    finally:
        loop.close()
        engine.stop()


def test_the_client_clock_is_boottime_where_available() -> None:
    wanted = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
    assert wanted == system.BOOT_CLOCK
    assert abs(engine_room.SystemClock.boottime_ns() - time.clock_gettime_ns(wanted)) < 10**9
