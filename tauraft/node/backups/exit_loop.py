"""Provides an asyncio loop that still works while the interpreter exits, for the final backup.

Python shuts all thread pools down when the main thread ends, and only later runs the ``atexit`` handler that closes the
cluster. An ordinary asyncio loop looks up host names in such a pool, so s3fs and similar libraries can no longer connect.
"""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future
from functools import cache
from typing import Any, TypeVarTuple

Ts = TypeVarTuple("Ts")


def is_exiting() -> bool:
    return not threading.main_thread().is_alive()


@cache
def exit_loop() -> asyncio.AbstractEventLoop:
    """Return a loop that runs in a daemon thread until the process ends."""
    loop = _LoopWithoutPool()
    # Callers get their errors anyway. What remains are complaints about connections that end with the process.
    loop.set_exception_handler(lambda loop, context: None)
    _start(loop)
    return loop


def _start(loop: asyncio.AbstractEventLoop) -> threading.Thread:
    """Run ``loop`` in a new thread.

    fsspec stops its own thread at exit, and then refuses a loop whose thread has the same id. The system often reuses
    that id at once. A thread that gets it therefore keeps it, and leaves the loop to another thread.
    """
    refused = {thread.ident for thread in getattr(sys.modules.get("fsspec.asyn"), "iothread", ()) if thread}

    def run() -> None:
        if threading.get_ident() in refused:
            _start(loop).join()
        else:
            loop.run_forever()

    thread = threading.Thread(target=run, name="tauraft exit", daemon=True)
    thread.start()
    return thread


class _LoopWithoutPool(asyncio.SelectorEventLoop):
    def run_in_executor(self, executor: Any, func: Callable[[*Ts], Any], *args: *Ts) -> asyncio.Future[Any]:
        result: Future[Any] = Future()

        def work() -> None:
            if result.set_running_or_notify_cancel():
                try:
                    result.set_result(func(*args))
                except Exception as error:
                    result.set_exception(error)

        threading.Thread(target=work, name="tauraft exit worker", daemon=True).start()
        return asyncio.wrap_future(result, loop=self)
