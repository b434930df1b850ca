"""An application process that generates the workload of ``releases.py``::

    python -m tests.hosts.callers NAME DIRECTORY Cluster '{"preset": "regional"}'

It continuously uses registers, a lock, a queue, a counter, a cron job, a watch and a third-party plugin. It appends one
line to ``DIRECTORY/NAME.calls`` when a call begins and another when it returns, so calls that a kill interrupts are
recorded too. An error is also recorded, and ends the thread in which it occurred.

The process may run another tauraft version than its parent, so it imports only public names.

It prints "serves" when it is ready. After a first line of input it creates no new work, completes the remaining work,
and prints "finished". After a second line it stops its threads and prints "ended". SIGTERM shuts it down gracefully.
"""

from __future__ import annotations

import fcntl
import itertools
import json
import os
import random
import select
import signal
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, TypeVar

import tauraft
from tauraft import events
from tauraft.commands import Ack, Put
from tests.released import acme_orders

NAMESPACE: Final = "/raft/test"
NEW_REGISTERS_S: Final = 3.0  # switch registers this often, so that each history is short and quick to check
PAUSE_S: Final = 0.15
PATIENCE_S: Final = 30.0
# Limits the pending items per process, because a busy machine produces items faster than it consumes them.
MOST_ITEMS: Final = 5
T = TypeVar("T")


class Callers:
    """Runs the workload in threads.

    Create this before ``cluster`` starts, so that the ledger file is opened before the cluster's own files and sockets.
    If the process is killed, the kernel then unlocks the ledger before the cluster notices the death and grants the
    lock to another process.
    """

    def __init__(self, cluster: Any, name: str, directory: Path) -> None:
        self._cluster, self._name = cluster, name
        self._calls = os.open(directory / f"{name}.calls", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        self._ledger = open(directory / "ledger", "a+")  # noqa: SIM115
        self._room = threading.Semaphore(MOST_ITEMS)
        self._is_finishing, self._is_ending = threading.Event(), threading.Event()
        loops = (self._use_registers, self._hold, self._make_items, self._collect_orders)
        self._makers = [self._thread(loop) for loop in loops]
        self._doer, self._watcher = self._thread(self._do_items), self._thread(self._watch)
        self._is_watching = threading.Event()

    def begin(self) -> None:
        self._cluster.cron("@every 1s", name="tick", run_on="any", misfire="all", overlap="allow")(self._tick)
        for thread in (self._watcher, self._doer, *self._makers):
            thread.start()

    def finish(self) -> None:
        """Stop creating work, and wait until the queue is empty."""
        self._is_finishing.set()
        for thread in self._makers:
            thread.join()
        while self._doer.is_alive() and self._cluster.queue("jobs").len():
            time.sleep(PAUSE_S)

    def end(self) -> None:
        self._is_finishing.set()
        self._is_ending.set()
        for thread in (self._doer, *self._makers):
            thread.join()
        if self._watcher.is_alive():
            self._is_watching.wait(PATIENCE_S)
            self._cluster.kv.put(f"register/end/{self._name}", b"")
            self._watcher.join()

    def _thread(self, loop: Callable[[], None]) -> threading.Thread:
        def run() -> None:
            try:
                loop()
            except BaseException as error:
                self._note("error", loop.__name__, None, repr(error), time.monotonic(), time.monotonic())
                raise

        return threading.Thread(target=run, daemon=True)

    def _note(self, *what: Any) -> None:
        os.write(self._calls, json.dumps([self._name, *what], default=str).encode() + b"\n")

    def _call(self, kind: str, key: str, argument: Any, function: Callable[..., T], *arguments: Any) -> T:
        called = time.monotonic()
        self._note(kind, key, argument, None, called, None)
        result = function(*arguments)
        self._note(kind, key, argument, result, called, time.monotonic())
        return result

    def _use_registers(self) -> None:
        kv = self._cluster.kv
        seen: dict[str, str | None] = {}

        def get(key: str) -> str | None:
            entry = kv.get(key)
            return None if entry is None else entry.value.decode()

        for number in itertools.count():
            key = f"register/{time.monotonic() // NEW_REGISTERS_S:.0f}/{random.randrange(2)}"
            value, expected = f"{self._name}-{number}", seen.get(key)
            kind = random.choice(["put", "get", "cas"])
            if kind == "put":
                self._call(kind, key, value, kv.put, key, value)
            elif kind == "get":
                seen[key] = self._call(kind, key, None, get, key)
            else:
                self._call(kind, key, [expected, value], kv.cas, key, expected, value)
            if self._is_finishing.wait(PAUSE_S):
                return

    def _hold(self) -> None:
        """Write to the ledger under the lock. Fail if there is a second writer, or if the token does not increase."""
        lock = self._cluster.lock("ledger")
        while not self._is_finishing.wait(PAUSE_S):
            with self._call("lock", "ledger", None, lock.acquire) as hold:
                fcntl.lockf(self._ledger, fcntl.LOCK_EX | fcntl.LOCK_NB)
                self._ledger.seek(0)
                greatest = max(map(int, self._ledger), default=0)
                assert hold.token > greatest, f"token {hold.token} after {greatest}"
                print(hold.token, file=self._ledger, flush=True)
                hold.check()
                fcntl.lockf(self._ledger, fcntl.LOCK_UN)

    def _make_items(self) -> None:
        """Put items into the queue, and increment a shared counter."""
        for number in itertools.count():
            item = f"{self._name}-{number}"
            if self._room.acquire(blocking=False):
                self._call("item", item, None, lambda: self._cluster.queue("jobs").put(b"", id=item).duplicate)  # noqa: B023
            self._call("count", "items", 1, self._cluster.counter("items").add, 1)
            if self._is_finishing.wait(PAUSE_S):
                return

    def _collect_orders(self) -> None:
        """Ship orders of the third-party plugin, and get a receipt for each."""

        def ship(order: str) -> str:
            self._cluster.transaction(acme_orders.Place(order), acme_orders.Settle(order))
            return str(self._cluster.submit(acme_orders.Collect(order)).value)

        for number in itertools.count():
            order = f"{self._name}-{number}"
            self._call("order", order, None, ship, order)
            if self._is_finishing.wait(2 * PAUSE_S):
                return

    def _do_items(self) -> None:
        """Process queue items. One transaction records each item's result and acknowledges the item."""
        while not self._is_ending.is_set():
            with suppress(tauraft.QueueEmpty), self._cluster.queue("jobs").claim(timeout=PAUSE_S) as job:
                done = Put(f"done/{job.id}", self._name.encode())
                self._call("done", job.id, None, self._cluster.transaction, done, Ack(job.token))
                self._room.release()

    def _tick(self, tick: tauraft.Tick) -> None:
        self._note("tick", tick.scheduled_at.isoformat(), tick.attempt, tick.token, time.monotonic(), time.monotonic())

    def _watch(self) -> None:
        """Record the changes of the registers, until the end marker that ``end`` writes arrives."""
        last = f"register/end/{self._name}"
        with self._cluster.kv.watch(prefix="register/") as watch:
            self._is_watching.set()
            key = ""
            while key != last:
                event = watch.next(timeout=PATIENCE_S)
                key = event.key if isinstance(event, events.Put) else type(event).__name__
                self._note("event", key, None, event.revision, time.monotonic(), time.monotonic())


def _read_line() -> None:
    # A SIGTERM that arrives just before a blocking read does not interrupt it, so the handler would never run.
    while not select.select([sys.stdin], [], [], PAUSE_S)[0]:
        pass
    # The parent has exited, and the other members may be gone too, so do not try to close gracefully.
    if not sys.stdin.readline():
        os._exit(1)


def main(name: str, directory: str, kind: str, options: str) -> None:
    plugins = {"plugins": [acme_orders]} if kind == "Cluster" else {}
    cluster = getattr(tauraft, kind)(NAMESPACE, **json.loads(options), **plugins)
    callers = Callers(cluster, name, Path(directory))
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    with cluster:
        callers.begin()
        try:
            print("serves", flush=True)
            _read_line()
            callers.finish()
            print("finished", flush=True)
            _read_line()
            callers.end()
            print("ended", flush=True)
            _read_line()
        finally:
            callers.end()


if __name__ == "__main__":
    main(*sys.argv[1:])
