"""Tests reading the stacks of other threads and of coroutines."""

from __future__ import annotations

import subprocess
import sys
import threading
import types

from tauraft.util.stacks import stack_of_coroutine, stack_of_thread

# Each round starts a collection at another allocation. Its callback lets the thread end, as a finalizer could.
ENDING_THREAD = """
import gc, threading
from tauraft.util.stacks import stack_of_thread

def descend(depth):
    return descend(depth - 1) if depth else (is_deep.set(), may_end.acquire())

def end_thread(phase, details):
    if phase == "start" and threading.current_thread() is not thread and is_reading:
        is_reading.clear()
        may_end.release()
        thread.join()

is_reading = []
for allocations in range(20, 80):
    is_deep, may_end = threading.Event(), threading.Lock()
    may_end.acquire()
    thread = threading.Thread(target=descend, args=[100])
    thread.start()
    is_deep.wait()
    gc.collect(0)
    gc.callbacks[:] = [end_thread]
    gc.set_threshold(allocations)
    is_reading.append(True)
    stack_of_thread(thread.ident)
    end_thread("start", {})
"""


def test_a_collection_that_lets_the_thread_end_does_not_crash_python() -> None:
    done = subprocess.run([sys.executable, "-c", ENDING_THREAD], capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stderr) == (0, "")


def test_a_threads_calls_are_listed_innermost_first() -> None:
    def inner() -> list[tuple[str, str | None]]:
        return [(call.code.co_name, call.module) for call in stack_of_thread(threading.get_ident())]

    assert inner()[1:3] == [("inner", __name__), ("test_a_threads_calls_are_listed_innermost_first", __name__)]


def test_a_coroutines_calls_are_listed_innermost_first_until_it_ends() -> None:
    async def inner() -> None:
        await types.coroutine(lambda: (yield))()

    async def outer() -> None:
        await inner()

    coroutine = outer()
    coroutine.send(None)
    assert [call.code.co_name for call in stack_of_coroutine(coroutine)] == ["inner", "outer"]
    coroutine.close()
    assert stack_of_coroutine(coroutine) == []
