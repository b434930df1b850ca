"""A signal's handler runs while the main thread waits in tauraft, even if the signal does not interrupt that wait."""

import signal
import threading
import time
from concurrent.futures import Future
from contextlib import ExitStack

import pytest

import tauraft
from tauraft.engine.background import Calls, Tasks

LONG_S = 60  # a wait that the signal does not end lasts this long


class Handled(BaseException):
    pass


def wait_for_a_thread(cluster, other, stack):
    tasks = Tasks()
    stack.callback(tasks.wait, LONG_S)
    stack.callback(tasks.stop)
    tasks.start(tasks.pause, LONG_S)
    return lambda: tasks.wait(LONG_S)


def wait_for_a_lock(cluster, other, stack):
    stack.enter_context(other.lock("a"))
    return lambda: cluster.lock("a").acquire(timeout=LONG_S)


def wait_for_an_executor(cluster, other, stack):
    future = Future()
    (timer := threading.Timer(LONG_S, future.set_result, [None])).start()
    stack.callback(timer.cancel)
    return lambda: Calls.of(lambda: future)


def wait_for_a_watch(cluster, other, stack):
    watch = stack.enter_context(cluster.kv.watch("a"))
    (timer := threading.Timer(LONG_S, other.kv.put, ["a", "late"])).start()
    stack.callback(timer.cancel)
    return lambda: next(iter(watch))


WAITS = {
    "stop": lambda cluster, other, stack: lambda: cluster.wait_until_stopped(),
    "lock": wait_for_a_lock,
    "claim": lambda cluster, other, stack: lambda: cluster.queue("a").claim(timeout=LONG_S),
    "gate": lambda cluster, other, stack: lambda: cluster.gate("a").wait(LONG_S),
    "watch": wait_for_a_watch,
    "pause between retries": lambda cluster, other, stack: lambda: Tasks().pause(LONG_S),
    "threads during a close": wait_for_a_thread,
    "executor": wait_for_an_executor,
}


@pytest.mark.slow
@pytest.mark.parametrize("wait", WAITS)
def test_a_signal_that_reaches_another_thread_ends_the_wait(wait, tmp_path, monkeypatch):
    def handle(number, frame):
        raise Handled

    monkeypatch.setenv("TAURAFT_STATE_DIR", str(tmp_path))
    with ExitStack() as stack:
        cluster = stack.enter_context(tauraft.Cluster("/raft/a", expect=1, discovery=[]))
        block = WAITS[wait](cluster, stack.enter_context(tauraft.Client("/raft/a")), stack)
        stack.callback(signal.signal, signal.SIGTERM, signal.signal(signal.SIGTERM, handle))
        sender = threading.Timer(0.7, lambda: signal.pthread_kill(threading.get_ident(), signal.SIGTERM))
        stack.callback(sender.cancel)
        (closer := threading.Timer(LONG_S, cluster.close)).start()
        stack.callback(closer.cancel)
        began_s = time.monotonic()
        with pytest.raises(Handled):
            sender.start()
            block()
        assert time.monotonic() - began_s < LONG_S / 2
