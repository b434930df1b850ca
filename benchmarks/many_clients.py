"""Counts the locks that healthy network clients lose when a member fails.

Run it with ``python -m benchmarks.many_clients``. Three members run with default settings, each in its own process. Each
client has its own connections and session, and holds one lock. Four processes play all the clients.

The rounds take turns to kill the leader and to freeze it, unless ``--faults`` lists other faults. When a lost session
would have expired, the member is restarted or resumed. At the end, the cluster must still list every lock. The exit
code is 1 if a lock was lost.

Each round reports how many cores the clients and each running member used on average. If the sum is near the number of
the machine's cores, the result shows the limit of the machine, and not that of the members. A round also says
so if the clients have starved, which means that one of their processes was running, or waiting for a core, nearly all the
time. Only Linux reports the waiting.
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
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import cycle, islice
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Final

import tauraft

NAMESPACE: Final = "/raft/crowd"
CROWDS: Final = 4
DOWN_S: Final = 11.0  # longer than a session's TTL
SETTLE_S: Final = 4.0
STARVED: Final = 0.9  # the fraction of a round for which a starved process is busy
FAULTS: Final = ("kill-leader", "freeze-leader", "kill-follower", "freeze-follower")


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
            pipe.send((sum(hold.lost.is_set() for hold in holds), time.process_time(), busy_s()))

    asyncio.run(run())


def busy_s() -> float:
    """Return how long this process has run, plus the longest time that one of its threads has waited for a core."""
    waited_ns = 0
    for path in Path("/proc/self/task").glob("*/schedstat"):
        with suppress(OSError):  # the thread has ended
            waited_ns = max(waited_ns, int(path.read_bytes().split()[1]))
    return time.process_time() + waited_ns / 1e9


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


def observe(title: str, members: list[Child], crowds: list[Child], wait: Callable[[], object]) -> None:
    """Print the processor load while ``wait`` runs, and how many locks have been lost by then."""
    began_s, before = time.monotonic(), {one: one.ask() for one in members + crowds}
    wait()
    took_s, after = time.monotonic() - began_s, {one: one.ask() for one in before}
    cores = {one: (after[one][1] - before[one][1]) / took_s for one in before}
    of_members = ", ".join(f"{'leader' if after[one][0] else 'follower'} {cores[one]:.2f}" for one in members)
    print(
        f"{title}: {sum(after[one][0] for one in crowds)} locks lost so far; {sum(cores.values()):.2f} of "
        f"{os.cpu_count()} cores used (clients {sum(cores[one] for one in crowds):.2f}, {of_members})",
        flush=True,
    )
    if (busy := max(after[one][2] - before[one][2] for one in crowds) / took_s) >= STARVED:
        print(
            f"  The benchmark's own clients starved: one of their processes was busy for {min(busy, 1):.0%} of this "
            "round. Lost locks therefore do not show the cluster's limit. Use fewer clients or more cores.",
            flush=True,
        )


def play(fault: str, members: list[Child], crowds: list[Child]) -> None:
    """Take one member down for a while, and bring it back."""
    action, role = fault.split("-")
    while sum((leads := {one: one.ask()[0] for one in members}).values()) != 1:
        time.sleep(0.2)
    victim = next(one for one in members if leads[one] == (role == "leader"))

    def take_down() -> None:
        victim.signal(signal.SIGSTOP if action == "freeze" else signal.SIGKILL)
        time.sleep(DOWN_S)

    observe(fault, [one for one in members if one is not victim], crowds, take_down)
    if action == "freeze":
        victim.signal(signal.SIGCONT)
    else:
        victim.end()
        victim.start()
    victim.ask()
    time.sleep(SETTLE_S)


def measure(directory: str, clients: int, faults: Sequence[str], children: list[Child]) -> int:
    """Return how many locks were lost, according to their holders or to the cluster."""
    key, addresses = os.urandom(32), [free_address() for _ in range(3)]
    members = [Child(member, f"{directory}/{n}", address, addresses, key) for n, address in enumerate(addresses)]
    children += members
    for one in members:
        one.ask()
    crowds = [Child(crowd, addresses, key, len(range(n, clients, CROWDS))) for n in range(CROWDS)]
    children += crowds
    for one in crowds:
        one.ask()
    observe(f"{clients} clients connected", members, crowds, lambda: time.sleep(SETTLE_S))
    for fault in faults:
        play(fault, members, crowds)
    lost = sum(one.ask()[0] for one in crowds)
    with tauraft.Client(NAMESPACE, addresses, encryption_key=key, timeout=60) as client:
        held = int(client.sql("SELECT count(*) FROM locks")[0][0])
    print(f"the cluster lists {held} of {clients} locks, and the clients have lost {lost}")
    return max(int(lost), clients - held)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--clients", type=int, default=1_000)
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--faults", nargs="+", choices=FAULTS, default=FAULTS[:2], help="the faults to play in turn")
    arguments = parser.parse_args()
    faults = list(islice(cycle(arguments.faults), arguments.rounds))
    with workspace() as (directory, children):
        return 1 if measure(directory, arguments.clients, faults, children) else 0


if __name__ == "__main__":
    sys.exit(main())
