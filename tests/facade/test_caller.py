"""Tests ``Caller`` and ``AsyncCaller`` in threads, asyncio and trio, with a real engine and an in-memory replica."""

from __future__ import annotations

import asyncio
import os
import signal
import threading
import traceback
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
import trio

from tauraft import errors
from tauraft.client.links.connector import LinkFailed, LocalDialer
from tauraft.engine import engine
from tauraft.engine.engine import Engine
from tauraft.facade._blocking.caller import Caller
from tauraft.facade.caller import AsyncCaller
from tauraft.handle import AsyncLossGuard
from tauraft.server.service.command_service import CommandService
from tauraft.util.system import boottime_ns
from tests.async_tests import on_both_backends
from tests.polling import wait_until
from tests.server.service.memory_replica import Add, Count, Give, MemoryReplica, Take


class MemoryHost:
    """Provides one in-memory replica, which all callers in this process share."""

    fatal_error = None
    detour = None
    unavailable_reason = ""

    def __init__(self) -> None:
        self.replica: MemoryReplica
        self.service: CommandService
        self.has_leader = True
        self._users = 0

    @property
    def dialer(self) -> LocalDialer:
        return LocalDialer(self.service.connect_local)

    @asynccontextmanager
    async def open(self, engine: Engine) -> AsyncIterator[MemoryHost]:
        if self._users == 0:
            self.replica = MemoryReplica()
            if not self.has_leader:
                self.replica.leader = None
            self.service = CommandService(self.replica, boottime_ns, call=lambda *asked: self.replica.call(*asked))
            engine.nursery.start_soon(self.replica.run)
            engine.nursery.start_soon(self.service.run)
        self._users += 1
        yield self

    def caller(self) -> Caller:
        return Caller(self.open, timeout=10, session_ttl=10, label="test")

    def async_caller(self) -> AsyncCaller:
        return AsyncCaller(self.open, timeout=10, session_ttl=10, label="test")


@pytest.fixture
def host() -> MemoryHost:
    return MemoryHost()


@pytest.fixture
def here(host: MemoryHost) -> Iterator[Caller]:
    caller = host.caller()
    caller.start(5)
    yield caller
    caller.close()


def test_the_blocking_caller_runs_commands_queries_and_calls(here: Caller) -> None:
    assert [here.submit(Add("a"), None) for _ in range(3)] == [1, 2, 3]
    assert here.query(Count("a"), "linearizable", None) == 3
    assert here.query(Count("a"), "stale", None) == 3
    assert here.call("status", {"x": 1}, None) == {"method": "status", "x": 1}


@on_both_backends
async def test_the_async_caller_runs_commands_and_queries_until_closed(host: MemoryHost) -> None:
    caller = host.async_caller()
    await caller.start(5)
    assert await caller.submit(Add("a"), None) == 1
    assert await caller.query(Count("a"), "linearizable", None) == 1
    await caller.close()
    with pytest.raises(errors.AlreadyClosed):
        await caller.submit(Add("a"), None)
    await caller.close()


@pytest.mark.backend("asyncio")
async def test_concurrent_tasks_on_one_caller_each_get_their_own_answer(host: MemoryHost) -> None:
    caller = host.async_caller()
    await caller.start(5)
    answers = await asyncio.gather(*[caller.submit(Add("a"), None) for _ in range(500)])
    assert sorted(answers) == list(range(1, 501))
    await caller.close()


def test_a_caller_refuses_use_before_start_or_after_close_and_a_second_start(host: MemoryHost) -> None:
    caller = host.caller()
    with pytest.raises(errors.Shutdown):
        caller.submit(Add("a"), None)
    caller.start(5)
    with pytest.raises(errors.Shutdown):
        caller.start(5)
    caller.close()
    caller.close()
    with pytest.raises(errors.AlreadyClosed):
        caller.submit(Add("a"), None)
    with pytest.raises(errors.AlreadyClosed):
        caller.start(5)
    assert caller.successor() is caller.successor(), "two threads that start again start the same"
    assert engine._engine is None, "the last user's close stops the engine"


def test_a_start_that_times_out_raises_no_leader_and_stops_the_engine(host: MemoryHost) -> None:
    host.has_leader = False
    caller = host.caller()
    with pytest.raises(errors.NoLeader):
        caller.start(0.2)
    assert engine._engine is None

    async def story() -> None:
        again = MemoryHost()
        again.has_leader = False
        with pytest.raises(errors.NoLeader):
            await again.async_caller().start(0.2)

    asyncio.run(story())
    trio.run(story)
    assert engine._engine is None


def test_a_slow_start_logs_what_it_waits_for(
    host: MemoryHost, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """By default ``start()`` has no timeout. Without this message, a mistyped address would cause a silent hang."""
    monkeypatch.setattr("tauraft.facade.caller_core.START_REMINDER_S", 0.01)
    host.has_leader, host.unavailable_reason = False, "waiting: 1 of 3 nodes are running"
    with pytest.raises(errors.NoLeader):
        host.caller().start(0.3)
    assert caplog.messages == ["the cluster is waiting: 1 of 3 nodes are running"]


def test_a_slow_start_does_not_blame_a_connection_that_has_succeeded_since(
    host: MemoryHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    dial, failures = LocalDialer.dial, [LinkFailed("loading a snapshot: 40% of 1,000 rows")]

    async def fail_once(*arguments: Any) -> Any:
        if failures:
            raise failures.pop()
        return await dial(*arguments)

    monkeypatch.setattr(LocalDialer, "dial", fail_once)
    host.has_leader = False
    with pytest.raises(errors.NoLeader) as raised:
        host.caller().start(0.5)
    assert not failures
    assert "loading a snapshot" not in str(raised.value)


def test_a_slow_start_logs_its_reason_repeatedly(
    host: MemoryHost, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("tauraft.facade.caller_core.START_REMINDER_S", 0.01)
    monkeypatch.setattr("tauraft.facade.caller_core.REPEAT_REMINDER_S", 0.02)
    host.has_leader, host.unavailable_reason = False, "waiting: 1 of 3 nodes are running"
    with pytest.raises(errors.NoLeader):
        host.caller().start(1.0)
    assert caplog.messages[:2] == ["the cluster is waiting: 1 of 3 nodes are running"] * 2


@pytest.mark.slow
def test_a_slow_start_logs_the_local_replicas_reason_once(
    host: MemoryHost, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("tauraft.facade.caller_core.START_REMINDER_S", 0.5)
    monkeypatch.setattr("tauraft.server.service.no_leader_notices.LOOK_EVERY_NS", 10_000_000)
    monkeypatch.setattr(MemoryReplica, "unavailable_reason", "1 of 3 members are running")
    host.has_leader = False
    with pytest.raises(errors.NoLeader, match="1 of 3 members"):
        host.caller().start(1.5)
    assert [message.partition(": ")[2] for message in caplog.messages] == ["1 of 3 members are running"]


def test_a_wrong_type_raises_in_the_callers_frame_before_anything_is_sent(here: Caller, host: MemoryHost) -> None:
    sent = len(host.replica.taken)
    with pytest.raises(TypeError):
        here.submit(Add(5), None)  # type: ignore[arg-type]
    with pytest.raises(TypeError):
        here.submit("no command", None)  # type: ignore[arg-type]
    with pytest.raises(errors.InvalidArgument):
        here.query(Count("a"), "sometimes", None)
    assert len(host.replica.taken) == sent


def test_a_cancelled_asyncio_wait_leaves_nothing_held(here: Caller, host: MemoryHost) -> None:
    here.submit(Take("lock"), None)

    async def story() -> None:
        caller = host.async_caller()
        await caller.start(5)
        waiting = asyncio.create_task(caller.submit(Take("lock"), None))
        while not host.replica.queue:
            await asyncio.sleep(0.005)
        waiting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiting
        while host.replica.queue:
            await asyncio.sleep(0.005)
        await caller.close()

    asyncio.run(story())
    assert here.submit(Give("lock"), None) is True
    assert not host.replica.held


def test_a_cancelled_trio_wait_leaves_nothing_held(here: Caller, host: MemoryHost) -> None:
    here.submit(Take("lock"), None)

    async def story() -> None:
        caller = host.async_caller()
        await caller.start(5)
        with trio.move_on_after(0.1):
            await caller.submit(Take("lock"), None)
        with trio.fail_after(1):
            while host.replica.queue:
                await trio.sleep(0.005)
        await caller.close()

    trio.run(story)


@pytest.mark.backend("asyncio")
async def test_an_asyncio_cancellation_at_any_moment_leaves_nothing_held(here: Caller, host: MemoryHost) -> None:
    caller = host.async_caller()
    await caller.start(5)
    for steps in range(60):
        taking = asyncio.create_task(caller.submit(Take("lock"), None))
        for _ in range(steps):
            await asyncio.sleep(0)
        await asyncio.sleep((steps % 10) * 0.0004)
        taking.cancel()
        try:
            await taking
            await caller.submit(Give("lock"), None)
        except asyncio.CancelledError:
            pass
    assert await caller.submit(Take("lock"), 5) > 0, "whatever raced, nothing is held"
    await caller.close()


def test_ctrl_c_in_a_blocking_wait_leaves_nothing_held(here: Caller, host: MemoryHost) -> None:
    here.submit(Take("lock"), None)

    def interrupt() -> None:
        wait_until(lambda: bool(host.replica.queue), "the main thread waits", timeout_s=5)
        os.kill(os.getpid(), signal.SIGINT)

    interrupter = threading.Thread(target=interrupt)
    interrupter.start()
    with pytest.raises(KeyboardInterrupt):
        here.submit(Take("lock"), None)
    interrupter.join()
    wait_until(lambda: not host.replica.queue, "the wait is withdrawn", timeout_s=1.0)


def interrupt_after_the_post(monkeypatch: pytest.MonkeyPatch, method: str, has_arrived: Callable[[], bool]) -> None:
    """Raise Ctrl-C while the caller wakes the engine. A busy machine can pause the caller there for a long time."""
    post = getattr(Engine, method)

    def interrupted(self: Engine, *arguments: Any) -> None:
        monkeypatch.undo()
        post(self, *arguments)
        self.post(lambda _: None, None)  # a post from an event loop defers its wakeup
        wait_until(has_arrived, "the engine has acted on the post", timeout_s=5)
        raise KeyboardInterrupt

    monkeypatch.setattr(Engine, method, interrupted)


def test_ctrl_c_before_a_blocking_call_begins_to_wait_withdraws_it(
    here: Caller, host: MemoryHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    here.submit(Take("lock"), None)
    interrupt_after_the_post(monkeypatch, "post", lambda: bool(host.replica.queue))
    with pytest.raises(KeyboardInterrupt):
        here.submit(Take("lock"), None)
    wait_until(lambda: not host.replica.queue, "the wait is withdrawn", timeout_s=5)


@pytest.mark.backend("asyncio")
async def test_ctrl_c_before_an_async_call_begins_to_wait_withdraws_it(
    host: MemoryHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    caller = host.async_caller()
    await caller.start(5)
    try:
        await caller.submit(Take("lock"), None)
        interrupt_after_the_post(monkeypatch, "post_from_loop", lambda: bool(host.replica.queue))
        with pytest.raises(KeyboardInterrupt):
            await caller.submit(Take("lock"), None)
        wait_until(lambda: not host.replica.queue, "the wait is withdrawn", timeout_s=5)
    finally:
        await caller.close()


def test_ctrl_c_before_a_start_begins_to_wait_closes_the_object(
    host: MemoryHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    caller = host.caller()
    interrupt_after_the_post(monkeypatch, "post", lambda: caller.lifecycle.is_open)
    with pytest.raises(KeyboardInterrupt):
        caller.start(5)
    was_closed = caller.lifecycle.has_ended
    caller.close()
    assert was_closed


@pytest.mark.parametrize("was_posted", [False, True])
def test_ctrl_c_as_a_close_begins_still_frees_the_locks_and_the_engine(
    was_posted: bool, here: Caller, host: MemoryHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    closing = host.caller()
    closing.start(5)
    closing.submit(Take("lock"), None)
    post = Engine.post

    def interrupted(self: Engine, *arguments: Any) -> None:
        monkeypatch.undo()
        if was_posted:
            post(self, *arguments)
        raise KeyboardInterrupt

    monkeypatch.setattr(Engine, "post", interrupted)
    with pytest.raises(KeyboardInterrupt):
        closing.close()
    assert closing not in here.engine.users
    here.submit(Take("lock"), 2)


def test_closing_ends_the_session_and_frees_what_it_held(here: Caller, host: MemoryHost) -> None:
    other = host.caller()
    other.start(5)
    other.submit(Take("lock"), None)
    assert host.replica.held
    other.close()
    assert not host.replica.held
    assert len(host.replica.sessions) == 1


def test_a_forked_child_refuses_and_can_make_its_own(here: Caller, host: MemoryHost) -> None:
    here.submit(Add("a"), None)
    child = os.fork()
    if child == 0:
        code = 1
        try:
            try:
                here.submit(Add("a"), None)
            except errors.ForkedProcess:
                mine = MemoryHost().caller()
                mine.start(5)
                code = 0 if mine.submit(Add("a"), None) == 1 else 2
                mine.close()
                here.close()
        finally:
            os._exit(code)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    assert here.submit(Add("a"), None) == 2


def test_session_expiry_marks_its_tenure_as_lost_and_runs_the_callback(host: MemoryHost) -> None:
    caller = Caller(host.open, timeout=10, session_ttl=1.0, label=None)
    caller.start(5)
    tenure = caller.tenure(ttl=None, started=caller.now(), renewal=None)
    called: list[str] = []
    fired = threading.Event()

    def note() -> None:
        called.append(threading.current_thread().name)
        fired.set()

    tenure.state.add_callback(note)
    assert tenure.remaining() > 0
    assert not tenure.is_lost
    caller.engine.post(lambda _: host.replica.lose_leader(), None)
    assert tenure.state.wait_blocking(3)
    assert tenure.is_lost
    assert tenure.remaining() <= 0
    assert fired.wait(1)
    assert called != ["tauraft-engine"]
    caller.engine.post(lambda _: host.replica.find_leader(), None)
    assert caller.submit(Add("a"), None) == 1, "in the session that follows"
    assert tenure.is_lost
    caller.close()


def test_a_tenure_is_extended_by_renewals_and_expires_without_them(host: MemoryHost) -> None:
    caller = host.caller()
    caller.start(5)
    tenure = caller.tenure(ttl=0.6, started=caller.now(), renewal=Add("renewed"))
    first = tenure.deadline
    wait_until(lambda: tenure.deadline > first, "it was renewed", timeout_s=5)
    tenure.end()
    assert not tenure.state.is_set
    short = caller.tenure(ttl=0.3, started=caller.now(), renewal=None)
    assert short.state.wait_blocking(2)
    assert short.is_lost
    caller.close()


@on_both_backends
async def test_the_loss_guard_cancels_its_block_when_the_tenure_is_lost(
    host: MemoryHost, sleep: Callable[..., Any]
) -> None:
    caller = host.async_caller()
    await caller.start(5)
    tenure = caller.tenure(ttl=0.3, started=caller.now(), renewal=None)
    guard = AsyncLossGuard(tenure)
    with guard:
        await sleep(30)
    assert guard.was_cut
    await caller.close()


def test_an_engine_crash_fails_waiting_and_later_calls(host: MemoryHost, caplog: pytest.LogCaptureFixture) -> None:
    caller = host.caller()
    caller.start(5)
    caller.submit(Take("lock"), None)
    told: list[BaseException] = []

    def wait() -> None:
        try:
            caller.submit(Take("lock"), None)
        except errors.TauraftError as error:
            told.append(error)

    waiting = threading.Thread(target=wait)
    waiting.start()
    wait_until(lambda: bool(host.replica.queue), "it waits", timeout_s=5)

    async def crash() -> None:
        raise SystemError("a bug in a task nobody guards")

    caller.engine.post(lambda _: caller.engine.nursery.start_soon(crash), None)
    waiting.join(5)
    assert not waiting.is_alive()
    assert isinstance(told[0], errors.TauraftError)
    assert told[0].outcome == "unknown"
    wait_until(lambda: caller.lifecycle.has_ended, "it is known to have ended", timeout_s=5)
    with pytest.raises(errors.Shutdown):
        caller.submit(Add("a"), None)
    caller.close()
    assert engine._engine is None


def test_a_host_failure_is_raised_by_start_and_named_by_later_calls(host: MemoryHost) -> None:
    @asynccontextmanager
    async def broken(engine_: Engine) -> AsyncIterator[MemoryHost]:
        async with trio.open_nursery():
            raise errors.DataDirectoryError("it belongs to another machine", path="/x")
        yield host

    caller = Caller(broken, timeout=10, session_ttl=10, label=None)
    with pytest.raises(errors.DataDirectoryError) as refused:
        caller.start(5)
    # The user needs the error message, not a traceback through the engine's tasks.
    assert "in broken" not in "".join(traceback.format_exception(refused.value))
    with pytest.raises(errors.Shutdown, match="another machine"):
        caller.submit(Add("a"), None)
    caller.close()
    assert engine._engine is None
