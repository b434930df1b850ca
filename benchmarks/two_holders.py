"""Checks with real processes that fencing rejects the writes of a lock holder that has been replaced.

    python -m benchmarks.two_holders [--rounds 200] [--workers 4]

The workers are clients of one node. Each worker acquires the lock, and repeatedly writes with its fencing token to a
resource in this process. The resource checks the tokens. A worker never checks whether it still holds the lock.

Each round does one of three things to the current holder:

- It pauses the holder with SIGSTOP until another worker writes. The old holder writes again as soon as it resumes.
- It partitions the holder from the node, but not from the resource. The holder keeps writing until it is rejected.
- It kills the holder with SIGKILL.

Partitions need root and the ``ip`` command, because each worker runs in its own network namespace. Without them, the
benchmark only pauses and kills.

The benchmark prints a JSON object. It exits with 1 if a stale write was accepted, or if no stale write was attempted.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import queue
import random
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

import tauraft
from tauraft.errors import StaleToken
from tauraft.fencing import FencedResource

NAMESPACE = "/raft/two-holders"
SESSION_TTL_S = 1.0


KEY = bytes(range(32))


def work(resource: str, addresses: list[str]) -> None:
    """Run a worker, which acquires the lock and writes to the resource until it is killed."""
    with tauraft.Client(NAMESPACE, addresses, session_ttl=SESSION_TTL_S, encryption_key=KEY) as client:
        while True:
            hold = client.lock("resource").acquire()
            with socket.socket(socket.AF_UNIX) as connection:
                connection.connect(resource)
                replies = connection.makefile("r")
                left = 20
                while left:
                    connection.sendall(f"{os.getpid()} {hold.token}\n".encode())
                    reply = replies.readline()
                    if reply == "stale\n":
                        break
                    left -= reply != "go on\n"
                    time.sleep(0.01)
            hold.release()


class Network:
    """A network namespace for each worker, and a bridge that the node listens on. Their names include our pid."""

    def __init__(self, workers: int) -> None:
        self.workers = workers
        self._name = f"tau{os.getpid() % 1_000_000}"
        self._subnet = f"10.231.{os.getpid() % 250}"
        self.is_there = os.geteuid() == 0 and shutil.which("ip") is not None
        self.listen = f"/ip4/{self._subnet if self.is_there else '127.0.0'}.1/tcp/0"

    def __enter__(self) -> Network:
        if self.is_there:
            self._ip("link", "add", self._name, "type", "bridge")
            self._ip("addr", "add", f"{self._subnet}.1/24", "dev", self._name)
            self._ip("link", "set", self._name, "up")
            for place in range(self.workers):
                name = self._of(place)
                self._ip("netns", "add", name)
                self._ip("link", "add", name, "type", "veth", "peer", "name", "eth0", "netns", name)
                self._ip("link", "set", name, "master", self._name, "up")
                self._ip("-n", name, "addr", "add", f"{self._subnet}.{place + 2}/24", "dev", "eth0")
                self._ip("-n", name, "link", "set", "eth0", "up")
                self._ip("-n", name, "link", "set", "lo", "up")
        return self

    def __exit__(self, *_: object) -> None:
        if self.is_there:
            for place in range(self.workers):
                self._ip("netns", "delete", self._of(place), check=False)
            self._ip("link", "delete", self._name, check=False)

    def inside(self, place: int, command: list[str]) -> list[str]:
        return ["ip", "netns", "exec", self._of(place), *command] if self.is_there else command

    def cut(self, place: int, is_cut: bool) -> None:
        self._ip("link", "set", self._of(place), "down" if is_cut else "up")

    def _of(self, place: int) -> str:
        return f"{self._name}w{place}"

    def _ip(self, *arguments: str, check: bool = True) -> None:
        subprocess.run(["ip", *arguments], check=check, capture_output=not check)


class Resource:
    """Receives writes on a Unix socket, and puts (pid, token, whether it was accepted) in ``writes`` for each."""

    def __init__(self, path: str) -> None:
        self.guard = FencedResource()
        self.taken: list[int] = []
        self.refused = 0
        self.goes_on: int | None = None  # the pid of the worker that must keep writing until it is rejected
        self.writes: queue.Queue[tuple[int, int, bool]] = queue.Queue()
        self._lock = threading.Lock()
        self._server = socket.socket(socket.AF_UNIX)
        self._server.bind(path)
        self._server.listen(64)
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        while True:
            connection, _ = self._server.accept()
            threading.Thread(target=self._serve, args=(connection,), daemon=True).start()

    def _serve(self, connection: socket.socket) -> None:
        with connection, contextlib.suppress(ConnectionError):  # the worker was killed
            for line in connection.makefile("r"):
                pid, token = map(int, line.split())
                with self._lock:
                    try:
                        self.guard.check(token)
                        is_taken = True
                        self.taken.append(token)
                    except StaleToken:
                        is_taken = False
                        self.refused += 1
                self.writes.put((pid, token, is_taken))
                reply = b"go on\n" if pid == self.goes_on else b"taken\n"
                connection.sendall(reply if is_taken else b"stale\n")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=200)
    parser.add_argument("--workers", type=int, default=4)
    parser.add_argument("--seed", type=int, default=0)
    chosen = parser.parse_args()
    draws = random.Random(chosen.seed)
    started = time.monotonic()
    counted = dict.fromkeys(("stopped", "cut_off", "killed", "stale_after_stop", "stale_while_cut_off"), 0)
    handed_over_s: list[float] = []
    with tempfile.TemporaryDirectory() as directory, Network(chosen.workers) as network:
        os.environ["TAURAFT_STATE_DIR"] = directory
        path = str(Path(directory) / "resource")
        resource = Resource(path)
        workers: dict[int, tuple[int, subprocess.Popen[bytes]]] = {}  # maps a pid to the worker's slot and process

        def start(place: int) -> None:
            command = [sys.executable, "-m", "benchmarks.two_holders", "--work", path, *addresses]
            process = subprocess.Popen(network.inside(place, command), stderr=subprocess.DEVNULL)
            workers[process.pid] = (place, process)  # `ip netns exec` execs the worker, so the pid stays the same

        def end(pid: int) -> int:
            place, process = workers.pop(pid)
            process.kill()
            process.wait()
            return place

        def next_write(of: int | None = None, not_of: int | None = None, within: float = 30.0) -> tuple[int, bool]:
            """Wait for the next write by worker ``of``, or by any but ``not_of``. Return (pid, is accepted)."""
            give_up = time.monotonic() + within
            while True:
                pid, _, is_taken = resource.writes.get(timeout=max(0.01, give_up - time.monotonic()))
                if (of is None or pid == of) and (not_of is None or pid != not_of):
                    return pid, is_taken

        def was_refused(pid: int, refused_before: int) -> bool:
            """Wait until a write is rejected or the worker exits, and return whether a write was rejected.

            The worker exits if its next call to the cluster finds that its session is lost.
            """
            give_up = time.monotonic() + 30
            while resource.refused == refused_before and time.monotonic() < give_up:
                if workers[pid][1].poll() is not None:
                    break
                time.sleep(0.005)
            return resource.refused > refused_before

        data_dir = str(Path(directory) / "node")
        with tauraft.Cluster(
            NAMESPACE, data_dir=data_dir, preset="local", listen=[network.listen], encryption_key=KEY
        ) as cluster:
            addresses = list(cluster.addresses)
            for place in range(chosen.workers):
                start(place)
            try:
                for _ in range(chosen.rounds):
                    while not resource.writes.empty():
                        resource.writes.get()
                    holder, _ = next_write()
                    hurt_at = time.monotonic()
                    fate = draws.random()
                    refused_before = resource.refused
                    if fate < 0.2:
                        counted["killed"] += 1
                        place = end(holder)
                        next_write(not_of=holder)
                        handed_over_s.append(time.monotonic() - hurt_at)
                    elif fate < 0.6 and network.is_there:
                        counted["cut_off"] += 1
                        resource.goes_on = holder
                        network.cut(workers[holder][0], True)
                        next_write(not_of=holder)
                        handed_over_s.append(time.monotonic() - hurt_at)
                        counted["stale_while_cut_off"] += was_refused(holder, refused_before)
                        place = end(holder)
                        resource.goes_on = None
                        network.cut(place, False)
                    else:
                        counted["stopped"] += 1
                        os.kill(holder, signal.SIGSTOP)
                        next_write(not_of=holder)
                        handed_over_s.append(time.monotonic() - hurt_at)
                        os.kill(holder, signal.SIGCONT)
                        counted["stale_after_stop"] += was_refused(holder, refused_before)
                        place = end(holder)
                    start(place)
            finally:
                for pid in list(workers):
                    end(pid)
    stale_taken = sum(later < earlier for earlier, later in zip(resource.taken, resource.taken[1:], strict=False))
    print(
        json.dumps(
            {
                "rounds": chosen.rounds,
                **counted,
                "writes_taken": len(resource.taken),
                "holds": len(set(resource.taken)),
                "stale_refused": resource.refused,
                "stale_taken": stale_taken,
                "handover_median_s": round(sorted(handed_over_s)[len(handed_over_s) // 2], 3),
                "seconds": round(time.monotonic() - started, 1),
            }
        )
    )
    return 1 if stale_taken or not resource.refused else 0


if __name__ == "__main__":
    if sys.argv[1:2] == ["--work"]:
        work(sys.argv[2], sys.argv[3:])
    else:
        sys.exit(main())
