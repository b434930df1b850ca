"""Tests the engine's fast path for I/O alongside trio's tasks, with real file descriptors.

Neither the fast path nor trio may starve the other or miss an event.
"""

from __future__ import annotations

import os
import socket
import threading
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial

import pytest
import trio
import trio.testing

from tauraft.engine import fast_path as fast_path_module
from tauraft.engine.engine import SystemClock
from tauraft.engine.fast_path import FastPath
from tauraft.server.replica.turn_loop import TurnLoop
from tauraft.transport.sockets import close_socket
from tests.async_tests import async_fixture

pytestmark = [
    pytest.mark.dependency_internals,
    pytest.mark.skipif(not hasattr(os, "eventfd"), reason="there is no epoll: tasks do it"),
]


@async_fixture
async def fast_path() -> AsyncIterator[FastPath]:
    fast_path = fast_path_module.begin()
    assert fast_path is not None, "this trio is not known: see tauraft/engine/fast_path.py"
    try:
        with trio.fail_after(20):
            yield fast_path
    finally:
        fast_path.end()
    assert fast_path_module.fast_path_here() is None


@contextmanager
def pair() -> Iterator[tuple[socket.socket, socket.socket]]:
    near, far = socket.socketpair()
    with near, far:
        near.setblocking(False)
        yield near, far


async def test_the_fast_path_handles_messages_with_few_trio_loop_iterations(fast_path: FastPath) -> None:
    """Each of 100 messages triggers the next one. The fast path handles them in very few iterations of trio's loop."""
    passes = 0

    class Passes(trio.abc.Instrument):
        def after_io_wait(self, timeout: float) -> None:
            nonlocal passes
            passes += 1

    with pair() as (near, far):
        left = 100

        def take() -> bool:
            nonlocal left
            near.recv(10)
            left -= 1
            if left:
                far.send(b"x")
            return not left

        trio.lowlevel.add_instrument(Passes())
        far.send(b"x")
        await fast_path.watch(near.fileno(), take)
        assert left == 0
        assert passes < 10


async def test_a_fast_path_callback_wakes_tasks_promptly_and_trio_deadlines_still_fire(fast_path: FastPath) -> None:
    with pair() as (near, far):
        woken = trio.Event()

        def take() -> bool:
            near.recv(10)
            woken.set()
            return False

        async with trio.open_nursery() as nursery:
            nursery.start_soon(fast_path.watch, near.fileno(), take)
            began = trio.current_time()
            await trio.sleep(0.05)
            assert 0.05 <= trio.current_time() - began < 2
            far.send(b"x")
            await woken.wait()
            assert trio.current_time() - began < 2
            nursery.cancel_scope.cancel()


async def test_a_deadline_that_a_call_brings_forward_is_kept(fast_path: FastPath) -> None:
    with pair() as (near, far):
        scope = trio.CancelScope()

        def take() -> bool:
            near.recv(10)
            scope.deadline = trio.current_time() + 0.05
            return False

        async with trio.open_nursery() as nursery:
            nursery.start_soon(fast_path.watch, near.fileno(), take)
            threading.Timer(0.1, far.send, [b"x"]).start()
            with scope:
                await trio.sleep_forever()
            nursery.cancel_scope.cancel()


async def test_a_flooded_descriptor_does_not_starve_tasks_timers_threads_or_sockets(fast_path: FastPath) -> None:
    with pair() as (near, _), pair() as (quiet, its_end):
        near.close()
        with socket.socket() as always:
            always.setblocking(False)
            heard = trio.Event()

            def hear() -> bool:
                quiet.recv(10)
                heard.set()
                return True

            async with trio.open_nursery() as nursery:
                # An unconnected socket is always readable.
                nursery.start_soon(fast_path.watch, always.fileno(), lambda: False)
                nursery.start_soon(fast_path.watch, quiet.fileno(), hear)
                await trio.sleep(0.01)
                its_end.send(b"x")
                await heard.wait()
                assert await trio.to_thread.run_sync(lambda: 7) == 7
                for _ in range(10):
                    await trio.lowlevel.checkpoint()
                nursery.cancel_scope.cancel()


async def test_busy_tasks_do_not_starve_the_fast_path(fast_path: FastPath) -> None:
    with pair() as (near, far):
        heard = trio.Event()

        async def spin() -> None:
            while not heard.is_set():
                await trio.lowlevel.checkpoint()

        def take() -> bool:
            near.recv(10)
            heard.set()
            return True

        async with trio.open_nursery() as nursery:
            nursery.start_soon(spin)
            nursery.start_soon(fast_path.watch, near.fileno(), take)
            far.send(b"x")


async def test_a_callback_exception_is_raised_by_watch_or_logged_and_the_fast_path_continues(
    fast_path: FastPath, caplog: pytest.LogCaptureFixture
) -> None:
    with pair() as (near, far), pair() as (other, its_end):
        far.send(b"x")
        its_end.send(b"x")
        with pytest.raises(ZeroDivisionError):
            await fast_path.watch(near.fileno(), lambda: 1 // 0 > 0)
        fast_path.soon(lambda: 1 // 0)
        await fast_path.watch(other.fileno(), lambda: bool(other.recv(10)))
    assert "a callback in the engine's loop failed" in caplog.text


async def test_closing_a_socket_ends_its_watch_and_frees_its_descriptor(fast_path: FastPath) -> None:
    near, far = socket.socketpair()
    number = near.fileno()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(fast_path.watch, number, lambda: False)
        await trio.sleep(0.01)
        close_socket(near)
    with pair() as (again, its_end):
        assert number in (again.fileno(), its_end.fileno())
        its_end.send(b"x")
        await fast_path.watch(again.fileno(), lambda: bool(again.recv(10)))
    far.close()


async def test_a_descriptor_can_be_watched_again_after_a_cancelled_watch(fast_path: FastPath) -> None:
    with pair() as (near, far):
        with trio.move_on_after(0.01):
            await fast_path.watch(near.fileno(), lambda: False)
        far.send(b"x")
        await fast_path.watch(near.fileno(), lambda: bool(near.recv(10)))


async def test_soon_callbacks_run_after_ready_tasks_and_can_schedule_more(fast_path: FastPath) -> None:
    order: list[str] = []
    done = trio.Event()

    def first() -> None:
        order.append("first")
        fast_path.soon(second)

    def second() -> None:
        order.append("second")
        done.set()

    async def task() -> None:
        order.append("task")

    async with trio.open_nursery() as nursery:
        fast_path.soon(first)
        nursery.start_soon(task)
    await done.wait()
    assert order == ["task", "first", "second"]


async def test_an_idle_loop_sleeps(fast_path: FastPath) -> None:
    with pair() as (near, _):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(fast_path.watch, near.fileno(), lambda: False)
            before = time.thread_time()
            await trio.sleep(0.5)
            assert time.thread_time() - before < 0.1
            nursery.cancel_scope.cancel()


async def test_the_fast_path_is_disabled_if_trio_lacks_the_expected_internals(monkeypatch: pytest.MonkeyPatch) -> None:
    from trio._core._io_epoll import EpollIOManager

    monkeypatch.delattr(EpollIOManager, "force_wakeup")
    assert fast_path_module.begin() is None
    monkeypatch.undo()


@pytest.mark.parametrize("beside", ["nothing", "a busy task", "a busy socket"])
async def test_timers_run_in_their_order_and_not_early(fast_path: FastPath, beside: str) -> None:
    began, ran, ended = time.monotonic(), [], trio.Event()
    for seconds in (0.2, 0.0, 0.1):
        fast_path.after(
            began + seconds - time.monotonic(), lambda seconds=seconds: ran.append((seconds, time.monotonic()))
        )
    fast_path.after(0.2, ended.set)
    with pair() as (near, far):
        if beside == "a busy socket":
            far.send(b"never read")
            await fast_path.watch(near.fileno(), ended.is_set)
        while beside == "a busy task" and not ended.is_set():
            await trio.lowlevel.checkpoint()
        await ended.wait()
    assert [seconds for seconds, at in ran if at >= began + seconds] == [0.0, 0.1, 0.2]


async def test_the_turn_loop_fires_at_a_near_deadline_even_after_it_is_moved(fast_path: FastPath) -> None:
    far_ns = deadline_ns = time.monotonic_ns() + 3600 * 10**9
    reached = trio.Event()

    def turn() -> None:
        nonlocal deadline_ns
        if time.monotonic_ns() >= deadline_ns:
            deadline_ns = far_ns
            reached.set()

    loop = TurnLoop(SystemClock(), turn, lambda: deadline_ns)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(loop.run)
        for moves_ms in ([2], [1, 4], [4, 1], [1, 20], [0]):
            await trio.testing.wait_all_tasks_blocked()
            for ms in moves_ms:
                reached, deadline_ns = trio.Event(), time.monotonic_ns() + ms * 10**6
                loop.turn_now()
            await reached.wait()
            assert deadline_ns == far_ns
        nursery.cancel_scope.cancel()


async def test_a_task_woken_repeatedly_by_the_fast_path_does_not_starve_sockets(fast_path: FastPath) -> None:
    looks = []
    with pair() as (near, far):
        far.send(b"never read")
        fast_path.add(near.fileno(), lambda: looks.append(1))
        for _ in range(20):
            woken = trio.Event()
            fast_path.soon(woken.set)
            await woken.wait()
        fast_path.closing(near.fileno())
    assert len(looks) >= 20


async def test_an_urgent_descriptor_is_handled_once_and_ahead_of_a_backlog(
    fast_path: FastPath, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fast_path_module, "EVENTS_AT_ONCE", 4)
    handled: list[socket.socket] = []

    def take(sock: socket.socket) -> bool:
        handled.append(sock)
        return True

    with ExitStack() as stack:
        pairs = [stack.enter_context(pair()) for _ in range(20)]
        for urgent, _ in (pairs[-2], pairs[-1]):  # the first one must not stay urgent after its watch has ended
            handled.clear()
            async with trio.open_nursery() as nursery:
                for near, _ in pairs:
                    nursery.start_soon(
                        partial(fast_path.watch, near.fileno(), partial(take, near), is_urgent=near is urgent)
                    )
                await trio.testing.wait_all_tasks_blocked()
                for _, far in pairs:
                    far.send(b"x")
            assert (handled[0], len(handled)) == (urgent, len(pairs))
            for near, _ in pairs:
                near.recv(1)
