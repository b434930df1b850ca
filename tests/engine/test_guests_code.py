"""Tests application code that runs at unexpected places: log handlers, finalizers and signal handlers.

Such code may run on the engine's thread, or interrupt a caller at any line. It must neither stop the engine nor cause a
deadlock.
"""

from __future__ import annotations

import gc
import logging
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from queue import SimpleQueue
from types import FrameType
from typing import Any

import pytest

from tauraft import errors
from tauraft.engine.bridge import SignalState
from tauraft.facade._blocking.primitives import Primitives
from tauraft.util.logs import get_logger, handled_apart
from tauraft_plugins.fencing.fsm import HOLDERS
from tests.facade.facades import blocking
from tests.polling import wait_until
from tests.server.service.machine_replica import MachineHost

NAME = "tauraft.node"


@pytest.fixture
def host() -> MachineHost:
    return MachineHost(HOLDERS)


@pytest.fixture
def cluster(host: MachineHost) -> Iterator[Primitives]:
    with blocking(host) as cluster:
        yield cluster


class Handler(logging.Handler):
    def __init__(self, does: Callable[[str], object]) -> None:
        super().__init__()
        self._does = does

    def emit(self, record: logging.LogRecord) -> None:
        self._does(record.getMessage())


@pytest.fixture
def handle() -> Iterator[Callable[[Callable[[str], object]], None]]:
    handlers: list[Handler] = []

    def add(does: Callable[[str], object]) -> None:
        handlers.append(Handler(does))
        logging.getLogger("tauraft").addHandler(handlers[-1])

    yield add
    for handler in handlers:
        logging.getLogger("tauraft").removeHandler(handler)


def in_engine(cluster: Primitives, call: Callable[[], object]) -> None:
    cluster._caller.engine.post(lambda _: call(), None)


# ---- log handlers ----


def test_a_log_handler_may_use_the_cluster(cluster: Primitives, handle: Any) -> None:
    """If the handler ran on the engine's thread, it would deadlock the engine and block every other caller."""
    took = SimpleQueue[object]()

    def lock(message: str) -> None:
        with cluster.lock(message) as hold:
            took.put(hold.name)

    handle(lock)
    in_engine(cluster, lambda: get_logger(NAME).warning("%s is away", "somebody"))
    assert took.get(timeout=10) == "somebody is away"


def test_a_log_handler_that_raises_or_blocks_does_not_stop_the_engine(
    cluster: Primitives, handle: Any, capsys: pytest.CaptureFixture[str]
) -> None:
    """If the handler's ``OSError`` reached the code that logs, the replica would mistake it for a disk failure."""
    may_go_on, has_failed = threading.Event(), threading.Event()

    def fail(message: str) -> None:
        may_go_on.wait(20)
        has_failed.set()
        raise ConnectionError("the log server is away")

    handle(fail)
    came: list[str] = []

    def log() -> None:
        get_logger(NAME).warning("something")
        came.append("the next line")

    in_engine(cluster, log)
    with cluster.lock("x"):
        assert came == ["the next line"]
    may_go_on.set()
    assert has_failed.wait(10)
    wait_until(lambda: "the log server is away" in capsys.readouterr().err, "the handler's error is shown", timeout_s=5)


def test_too_many_messages_for_a_slow_handler_are_dropped_and_counted(
    handle: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tauraft.util.logs.MAX_RECORDS", 50)
    is_busy, may_go_on, handled = threading.Event(), threading.Event(), list[str]()

    def slow(message: str) -> None:
        is_busy.set()
        may_go_on.wait(20)
        handled.append(message)

    handle(slow)
    with handled_apart():
        get_logger(NAME).warning("first")
        assert is_busy.wait(20)  # from now on, no record leaves the queue
        for number in range(80):
            get_logger(NAME).warning("%d", number)
        may_go_on.set()
        wait_until(lambda: "49" in handled, "the queued messages are handled", timeout_s=30)
    notice = "30 earlier log messages were dropped because the log handlers are too slow"
    assert handled == ["first", notice, *map(str, range(50))]


def test_pending_log_records_are_handled_before_the_engine_stops(host: MachineHost, handle: Any) -> None:
    handled: list[str] = []
    handle(handled.append)
    with blocking(host) as cluster:
        in_engine(cluster, lambda: get_logger(NAME).warning("the last words"))
    assert "the last words" in handled


# ---- finalizers ----


class Job:
    """An object in a reference cycle whose finalizer calls ``ends``, to release a lock or close a cluster object."""

    def __init__(self, ends: Callable[[], object]) -> None:
        self.ends = ends
        self.itself = self

    def __del__(self) -> None:
        with suppress(RuntimeError):
            self.ends()


def test_a_finalizer_on_the_engine_thread_can_release_a_lock(cluster: Primitives) -> None:
    """The garbage collector may run on any thread. On the engine's thread, waiting for the release would deadlock."""
    Job(cluster.lock("x").acquire().release)
    in_engine(cluster, gc.collect)
    cluster.lock("x").acquire(timeout=10).release()


def test_a_finalizer_on_the_engine_thread_closes_a_cluster_object(host: MachineHost, cluster: Primitives) -> None:
    other = blocking(host).start()
    other.lock("x").acquire()
    Job(other.close)
    in_engine(cluster, gc.collect)
    cluster.lock("x").acquire(timeout=10).release()
    wait_until(lambda: other._caller.lifecycle.has_ended, "it is closed", timeout_s=5)


def test_a_blocking_call_on_the_engine_thread_raises_runtime_error(cluster: Primitives) -> None:
    told = SimpleQueue[BaseException | None]()

    def ask() -> None:
        try:
            cluster.lock("x").acquire()
            told.put(None)
        except RuntimeError as error:
            told.put(error)

    in_engine(cluster, ask)
    assert "cannot wait for the cluster on tauraft's engine thread" in str(told.get(timeout=10))


# ---- signal handlers ----

HANDLERS: dict[str, Callable[[Primitives, Any], object]] = {
    "closes": lambda cluster, hold: cluster.close(),
    "gives back": lambda cluster, hold: hold.release(),
    "takes": lambda cluster, hold: cluster.lock("third").acquire(timeout=5).release(),
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", HANDLERS)
@pytest.mark.usefixtures("cluster")  # keeps the engine and the replica running between rounds
def test_a_signals_handler_may_use_the_cluster_wherever_it_interrupts(host: MachineHost, kind: str) -> None:
    """The handler must not wait for an internal lock that the interrupted code holds, because that would deadlock."""
    handler, before = HANDLERS[kind], sys.gettrace()
    at, was_reached = 0, True
    while was_reached:
        at, was_reached, lines = at + 1, False, 0
        with blocking(host) as cluster:
            hold = cluster.lock("other").acquire()

            def interrupt(frame: FrameType, event: str, argument: object) -> Any:
                nonlocal lines, was_reached
                if "tauraft" not in frame.f_code.co_filename:
                    return None
                lines += event == "line"
                if lines == at and not was_reached:  # noqa: B023 - used only in this iteration
                    was_reached = True
                    sys.settrace(None)
                    handler(cluster, hold)  # noqa: B023
                return interrupt

            sys.settrace(interrupt)
            try:
                with suppress(errors.TauraftError), cluster.lock("mine"):
                    pass
            finally:
                sys.settrace(before)
    assert at > 100


# ---- callbacks ----


def test_a_callback_that_raises_or_blocks_keeps_no_other_from_running(caplog: pytest.LogCaptureFixture) -> None:
    """A later callback may be the one that stops the work after a lock is lost, so it must always run."""
    ran, may_end, signal = SimpleQueue[str](), threading.Event(), SignalState(None)
    signal.add_callback(lambda: 1 / 0)
    signal.add_callback(lambda: sys.exit(3))
    signal.add_callback(lambda: may_end.wait(20))
    signal.add_callback(lambda: ran.put("the last"))
    signal.set()
    assert ran.get(timeout=10) == "the last"
    may_end.set()
    wait_until(
        lambda: "ZeroDivisionError" in caplog.text and "SystemExit" in caplog.text, "the errors are logged", timeout_s=5
    )


# ---- other threads during close() ----


def test_a_request_that_races_with_close_does_not_stop_other_cluster_objects(
    host: MachineHost, cluster: Primitives
) -> None:
    """A request may reach the engine just after the close. If it raised there, all cluster objects would stop."""
    for use in (
        lambda held: held.__exit__(None, None, None),
        lambda held: held._holder.tenure(ttl=5, started=held._holder.now(), renewal=None),
    ):
        closing = blocking(host).start()
        held = closing.lock("x").acquire()
        goes_on = threading.Event()
        in_engine(cluster, lambda: goes_on.wait(20))  # noqa: B023 - used only in this iteration
        use(held)
        closing.close(timeout=0.01)
        goes_on.set()
        cluster.lock("y").acquire(timeout=10).release()
