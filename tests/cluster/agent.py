"""Runs inside a worker of ``harness.py``, where it makes load, injects faults, and checks that the process recovers.

``test_broken_connections.py`` decides which process does what, and when.
"""

from __future__ import annotations

import errno
import gc
import io
import logging
import os
import socket
import struct
import subprocess
import sys
import threading
import time
import traceback
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from itertools import islice
from typing import Any

import tauraft
from tauraft.transport.libp2p.channel import Libp2pChannel
from tests.polling import wait_until
from tests.transport.probes import descriptors

RECOVERY_S = 90  # each injected fault delays a snapshot by 10 s
SIZES_BYTES = (300_000, 600_000, 1_000_000) * 2  # each is more than a Unix socket buffers
MAX_REPEATS = 40
# Each error is one that the system call documents. Python reports a lack of threads without a code.
ERRORS: dict[str, dict[tuple[Any, str], int | None]] = {
    "calls": {
        (socket.socket, "accept"): errno.ECONNABORTED,
        (socket.socket, "connect"): errno.EAGAIN,
        (socket.socket, "send"): errno.ENOBUFS,
        (socket.socket, "sendall"): errno.EPIPE,
        (socket.socket, "recv"): errno.ECONNRESET,
        (socket.socket, "getpeername"): errno.ENOTCONN,
        (socket.socket, "setsockopt"): errno.EINVAL,
        (socket.socket, "shutdown"): errno.ENOTCONN,
        (socket, "getaddrinfo"): errno.ENOMEM,
        (socket, "socketpair"): errno.EMFILE,
        (subprocess.Popen, "_execute_child"): errno.EAGAIN,
        (threading.Thread, "start"): None,
    },
    "opens": dict.fromkeys(
        [(os, "open"), (os, "listdir"), (os, "scandir"), (os, "pipe"), (io, "open"), (socket.socket, "__init__")],
        errno.EMFILE,
    ),
}


class Agent:
    """The application in one process. It has a cron job that runs every second, and one that runs in a child."""

    def __init__(self, cluster: Any, name: str) -> None:
        logging.basicConfig(format="%(asctime)s %(levelname)s %(message).400s")
        self._cluster, self._name = cluster, name
        self._acknowledged: dict[str, bytes] = {}
        self._threads: list[threading.Thread] = []
        self._unread = ExitStack()
        self._ticked, self._resting, self._receiving = threading.Event(), threading.Event(), threading.Event()
        self._hears_raft = True
        self._failed_sites: set[tuple[str, ...]] | None = None
        cluster.cron("@every 1s", name=name)(lambda tick: self._ticked.set())
        cluster.cron("@yearly", name=f"noisy-{name}", process="spawn")(noisy_job)

    # Work

    def keep_writing(self) -> None:
        """Write and read large values until ``rest``, and leave a watch and a backup unread."""
        self._unread.enter_context(self._cluster.kv.watch(prefix="page/"))
        backup = self._cluster.backup()
        self._unread.callback(backup.close)
        with suppress(tauraft.TauraftError):
            next(backup)
        for slot in range(len(SIZES_BYTES)):
            self._repeat(partial(self._write, slot))
        wait_until(lambda: self._acknowledged, "a large write succeeds", timeout_s=RECOVERY_S)

    def query(self) -> None:
        retry(lambda: self._cluster.sql("SELECT repeat('x', 300000) FROM range(3)").rows, "SQL answers")

    def keep_querying(self) -> None:
        self.query()
        self._repeat(self.query)

    def lead(self) -> None:
        def is_leader() -> bool:
            if not self._cluster.is_leader:
                self._cluster.transfer_leadership(self._cluster.peer_id)
            return bool(self._cluster.is_leader)

        retry(is_leader, "this member leads")

    def snapshot(self) -> None:
        retry(self._cluster.snapshot, "a snapshot is taken")

    def outrun(self) -> None:
        """Write so much that a lagging member needs a snapshot."""
        for _ in range(3):
            for number in range(10):
                retry(partial(self._cluster.kv.put, f"bulk/{number}", os.urandom(1_000_000)), "a write succeeds")
            self.snapshot()

    def spawn(self, *signals: int) -> None:
        """Wait for a new process of the spawned job, and send it ``signals`` while its log records fill the socket."""
        began_s, seen = time.time(), threading.Event()

        def on_record(record: logging.LogRecord) -> bool:
            pid, started_s, _ = record.getMessage().split()
            if float(started_s) > began_s and not seen.is_set():
                for number in signals:
                    time.sleep(0.5)
                    with suppress(ProcessLookupError):
                        os.kill(int(pid), number)
                seen.set()
            return False

        def has_run() -> bool:
            self._cluster.schedules.trigger(f"noisy-{self._name}")
            return seen.wait(2)

        logging.getLogger("noisy").filters = [on_record]
        retry(lambda: seen.is_set() or has_run(), "the spawned job runs")

    # Faults

    def ignore_raft(self) -> None:
        """Drop incoming Raft frames until ``hear_raft``, so that this member lags and relays its clients' requests."""
        (channel,) = (one for one in gc.get_objects() if type(one) is Libp2pChannel)
        sink: Any = channel._sink
        receive, self._hears_raft = sink.frames_received, False
        sink.frames_received = lambda *given: self._hears_raft and receive(*given)

    def hear_raft(self) -> None:
        self._hears_raft = True

    def delay_next_snapshot(self) -> None:
        """Hold up the next snapshot when it reaches this member's disk, so that a fault can strike in mid-transfer."""

        def on_event(event: str, arguments: tuple[Any, ...]) -> None:
            if event == "os.mkdir" and "/snapshots/tmp-" in str(arguments[0]) and not self._receiving.is_set():
                self._receiving.set()
                time.sleep(0.5)

        sys.addaudithook(on_event)

    def wait_for_snapshot(self) -> None:
        assert self._receiving.wait(RECOVERY_S), "no snapshot arrives"

    def reset_connections(self) -> None:
        for one in gc.get_objects():
            if type(one) is socket.socket:
                with suppress(OSError):
                    if one.getpeername() or one.getsockname():  # a socket pair has neither
                        one.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                        one.shutdown(socket.SHUT_RDWR)

    def use_up_descriptors(self, duration_s: float) -> None:
        """Take every descriptor that is or becomes free. Reset the connections halfway, so that new ones are needed."""

        def hoard() -> None:
            end_s = time.monotonic() + duration_s / 2
            while time.monotonic() < end_s:
                try:
                    held.callback(os.close, os.dup(0))
                except OSError:
                    time.sleep(0.01)

        with descriptors(1024), ExitStack() as held:
            hoard()
            self.reset_connections()
            hoard()

    def fail(self, kind: str) -> None:
        """Make each function of ``ERRORS[kind]`` fail once for each chain of tauraft's callers, until ``rest``."""
        sites = self._failed_sites = set()

        def failing(call: Callable[..., Any], code: int | None) -> Callable[..., Any]:
            def run(*arguments: Any, **options: Any) -> Any:
                frames = [frame for frame, _ in islice(traceback.walk_stack(sys._getframe(1)), 6)]
                site = call.__name__, *(f"{frame.f_code.co_name}:{frame.f_lineno}" for frame in frames)
                modules = [frame.f_globals.get("__name__", "") for frame in frames]
                # The socket pair that wakes trio's loop is no connection, and cannot break.
                is_ours = any(name.startswith("tauraft") for name in modules) and "wakeup" not in modules[0]
                if self._resting.is_set() or site in sites or not is_ours:
                    return call(*arguments, **options)
                sites.add(site)
                print("injected", *site, file=sys.stderr)
                if code is None:
                    raise RuntimeError("can't start new thread")
                # Storage tells a failed open from a failed sync by the path in the error.
                raise OSError(code, os.strerror(code), *(one for one in arguments[:1] if isinstance(one, str)))

            return run

        for (owner, name), code in ERRORS[kind].items():
            setattr(owner, name, failing(getattr(owner, name), code))

    # Recovery

    def rest(self) -> None:
        """End the load and the injected faults."""
        self._resting.set()
        assert self._failed_sites != set(), "no fault was injected"
        for thread in self._threads:
            thread.join(RECOVERY_S)
            assert not thread.is_alive(), "a call hangs"
        self._unread.close()

    def check(self) -> None:
        """Check that this process can write, finds its acknowledged writes, and still runs its cron job."""
        self._ticked.clear()
        retry(lambda: self._cluster.kv.put("probe", self._name), "a write succeeds")
        for key, stamp in self._acknowledged.items():
            found = retry(partial(self._cluster.get, key), f"{key} is found")
            assert found[: len(stamp)] >= stamp, f"an acknowledged write of {key} is lost"
        assert self._ticked.wait(RECOVERY_S), "the cron job runs no more"

    def _repeat(self, work: Callable[[], None]) -> None:
        def run() -> None:
            for _ in range(MAX_REPEATS):
                with suppress(tauraft.TauraftError):
                    work()
                if self._resting.is_set():
                    return

        self._threads.append(threading.Thread(target=run, daemon=True))
        self._threads[-1].start()

    def _write(self, slot: int) -> None:
        key, stamp = f"page/{self._name}/{slot}", b"%020d" % time.monotonic_ns()
        self._cluster.kv.put(key, stamp + os.urandom(SIZES_BYTES[slot]))
        self._acknowledged[key] = stamp
        self._cluster.kv.get(key)
        self._resting.wait(0.2)


def noisy_job(tick: tauraft.Tick) -> None:
    started_s = time.time()
    for _ in range(20):
        logging.getLogger("noisy").warning("%d %f %s", os.getpid(), started_s, "x" * 300_000)


def retry(call: Callable[[], Any], reason: str) -> Any:
    """Repeat ``call`` until its result is true. Fail at once if the cluster object has stopped."""

    def attempt() -> Any:
        try:
            return call()
        except tauraft.Shutdown:
            raise
        except tauraft.TauraftError as error:
            print(f"retrying until {reason}: {error!r}", file=sys.stderr)
            return None

    return wait_until(attempt, reason, timeout_s=RECOVERY_S, every_s=0.2)
