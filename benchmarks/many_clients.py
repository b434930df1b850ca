"""Counts the locks that healthy network clients lose when the leader fails.

Run it with ``python -m benchmarks.many_clients``. Three members run with default settings, each in its own process. Each
client has its own connections and session, and holds one lock. Four processes play all the clients.

The rounds take turns to kill the leader and to freeze it. When a lost session would have expired, the leader is
restarted or resumed. At the end, the cluster must still list every lock. The exit code is 1 if a lock was lost.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import multiprocessing
import os
import resource
import signal
import socket
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from multiprocessing.connection import Connection
from typing import Any, Final

import tauraft

NAMESPACE: Final = "/raft/crowd"
CROWDS: Final = 4
DOWN_S: Final = 11.0  # longer than a session's TTL
SETTLE_S: Final = 4.0


def member(pipe: Connection, directory: str, address: str, peers: list[str], key: bytes) -> None:
    with tauraft.Cluster(
        NAMESPACE,
        data_dir=directory,
        listen=[address],
        peers=peers,
        discovery=[],
        expect=3,
        encryption_key=key,
        timeout=60,
    ) as cluster:
        while sum(one.role == "voter" for one in cluster.members()) < 3:
            time.sleep(0.2)
        while True:
            pipe.recv()
            pipe.send((cluster.is_leader, time.process_time()))


def crowd(pipe: Connection, addresses: list[str], key: bytes, count: int) -> None:
    gc.set_threshold(100_000)  # this process stands in for many small ones

    async def run() -> None:
        clients, holds = [], []
        for number in range(count):
            clients.append(await tauraft.AsyncClient(NAMESPACE, addresses, encryption_key=key).start(timeout=60))
            holds.append(await clients[-1].lock(f"{os.getpid()}/{number}").acquire())
        while True:
            await asyncio.to_thread(pipe.recv)
            pipe.send(sum(hold.lost.is_set() for hold in holds))

    asyncio.run(run())


class Child:
    """A process that answers each message on its pipe."""

    def __init__(self, target: Callable[..., None], *arguments: Any) -> None:
        self.target, self.arguments = target, arguments
        self.start()

    def start(self) -> None:
        self._pipe, there = multiprocessing.Pipe()
        self.process = multiprocessing.get_context("spawn").Process(target=self.target, args=(there, *self.arguments))
        self.process.start()

    def ask(self) -> Any:
        self._pipe.send(None)
        if not self._pipe.poll(600):
            raise TimeoutError(f"the process that runs {self.target.__name__} does not answer")
        return self._pipe.recv()

    def signal(self, number: int) -> None:
        assert self.process.pid is not None
        os.kill(self.process.pid, number)

    def end(self) -> None:
        self.process.kill()
        self.process.join()


@contextmanager
def workspace() -> Iterator[tuple[str, list[Child]]]:
    """Raise the limit on open files, and yield a temporary state directory and a list of children to end afterwards."""
    most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(most, 16_384) if most > 0 else 16_384, most))
    children: list[Child] = []
    with tempfile.TemporaryDirectory(prefix="many-clients-") as directory:
        os.environ["TAURAFT_STATE_DIR"] = directory
        try:
            yield directory, children
        finally:
            for child in children:
                child.end()


def free_address() -> str:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return f"/ip4/127.0.0.1/tcp/{listener.getsockname()[1]}"


def fail_leader(members: list[Child], *, freezes: bool) -> float:
    """Take the leader down for a while, and return the processor seconds that the busier survivor used meanwhile."""
    while not any((states := {one: one.ask() for one in members})[one][0] for one in members):
        time.sleep(0.2)
    leader = max(members, key=states.__getitem__)
    leader.signal(signal.SIGSTOP if freezes else signal.SIGKILL)
    time.sleep(DOWN_S)
    used_s = max(float(one.ask()[1] - states[one][1]) for one in members if one is not leader)
    if freezes:
        leader.signal(signal.SIGCONT)
    else:
        leader.end()
        leader.start()
    leader.ask()
    time.sleep(SETTLE_S)
    return used_s


def measure(directory: str, clients: int, rounds: int, children: list[Child]) -> int:
    """Return how many locks were lost, according to their holders or to the cluster."""
    key, addresses = os.urandom(32), [free_address() for _ in range(3)]
    members = [Child(member, f"{directory}/{n}", address, addresses, key) for n, address in enumerate(addresses)]
    children += members
    for one in members:
        one.ask()
    crowds = [Child(crowd, addresses, key, len(range(n, clients, CROWDS))) for n in range(CROWDS)]
    children += crowds
    lost = sum(one.ask() for one in crowds)
    print(f"{clients} clients are connected, and have lost {lost} locks", flush=True)
    time.sleep(SETTLE_S)
    for number in range(rounds):
        used_s = fail_leader(members, freezes=number % 2 == 1)
        lost = sum(one.ask() for one in crowds)
        how = "frozen" if number % 2 else "killed"
        print(f"leader {how}: {lost} locks lost so far; the busier survivor used {used_s:.1f} CPU seconds", flush=True)
    with tauraft.Client(NAMESPACE, addresses, encryption_key=key, timeout=60) as client:
        held = int(client.sql("SELECT count(*) FROM locks")[0][0])
    print(f"the cluster lists {held} of {clients} locks")
    return max(int(lost), clients - held)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--clients", type=int, default=1_000)
    parser.add_argument("--rounds", type=int, default=10)
    arguments = parser.parse_args()
    with workspace() as (directory, children):
        return 1 if measure(directory, arguments.clients, arguments.rounds, children) else 0


if __name__ == "__main__":
    sys.exit(main())
