"""Counts the locks that a connected client loses while new clients flood a slow leader with handshakes.

Run it with ``python -m benchmarks.handshakes``, on Linux with at least two cores. Three members share one core with four
processes that only compute. On another core, one client holds 100 locks with a TTL of 2 s, and writes 20 times a second.
Beside it, 1,500 peers with the cluster's key connect to the leader and disconnect, as fast as they can.

The exit code is 1 if a lock was lost, or if no handshake finished.
"""

from __future__ import annotations

import argparse
import os
import statistics
import sys
import time
from multiprocessing.connection import Connection
from typing import Final

import trio

import tauraft
from benchmarks.many_clients import NAMESPACE, Child, free_address, member, workspace
from tauraft.transport.libp2p.host import PeerHost
from tauraft.transport.secure_frames import KeyRing
from tauraft.transport.transport import PeerUnreachable

LOCKS: Final = 100
BUSY_PROCESSES: Final = 4


def compute(pipe: Connection) -> None:
    while not pipe.poll():  # the pipe becomes readable when the parent ends
        sum(range(100_000))


def flood(pipe: Connection, address: str, key: bytes, peers: int) -> None:
    finished = 0

    async def dial_forever() -> None:
        nonlocal finished
        host = PeerHost(os.urandom(32), [], KeyRing([key]))
        await host.start()
        while True:
            try:
                host.disconnect(await host.dial(None, address))
            except PeerUnreachable:
                continue
            finished += 1

    async def run() -> None:
        async with trio.open_nursery() as nursery:
            for _ in range(peers):
                nursery.start_soon(dial_forever)
            while True:
                await trio.to_thread.run_sync(pipe.recv)
                pipe.send(finished)

    trio.run(run)


def time_writes(client: tauraft.Client, seconds: float) -> str:
    took_ms = []
    end_s = time.monotonic() + seconds
    while (began_s := time.monotonic()) < end_s:
        client.kv.put("key", b"value")
        took_ms.append((time.monotonic() - began_s) * 1000)
        time.sleep(0.05)
    return f"a write takes {statistics.median(took_ms):.0f} ms, and at most {max(took_ms):.0f} ms"


def leader_among(members: list[Child]) -> int:
    while not any(leads := [one.ask()[0] for one in members]):
        time.sleep(0.2)
    return leads.index(True)


def measure(directory: str, peers: int, seconds: float, children: list[Child]) -> int:
    """Return how many locks were lost. A child process inherits the core that is selected when it starts."""
    slow_core, other_core = sorted(os.sched_getaffinity(0))[:2]
    key, addresses = os.urandom(32), [free_address() for _ in range(3)]
    os.sched_setaffinity(0, {slow_core})
    members = [Child(member, f"{directory}/{n}", address, addresses, key) for n, address in enumerate(addresses)]
    children += members
    leader_among(members)
    children += [Child(compute) for _ in range(BUSY_PROCESSES)]
    os.sched_setaffinity(0, {other_core})
    with tauraft.Client(NAMESPACE, addresses, encryption_key=key, timeout=60) as client:
        holds = [client.lock(str(number), ttl=2).acquire() for number in range(LOCKS)]
        print(f"before the flood, {time_writes(client, 3)}", flush=True)
        children.append(flooding := Child(flood, addresses[leader_among(members)], key, peers))
        before = flooding.ask()
        print(f"during the flood, {time_writes(client, seconds)}")
        finished = flooding.ask() - before
        lost = sum(hold.lost.is_set() for hold in holds)
        flooding.end()
    print(f"{finished / seconds:.0f} handshakes finished per second, and {lost} of {LOCKS} locks were lost")
    if not finished:
        raise SystemExit("the leader finished no handshake during the flood")
    return lost


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--peers", type=int, default=1_500)
    parser.add_argument("--seconds", type=float, default=15.0, help="the length of the flood")
    arguments = parser.parse_args()
    if not hasattr(os, "sched_getaffinity") or len(os.sched_getaffinity(0)) < 2:
        parser.error("this benchmark needs Linux and at least two cores")
    with workspace() as (directory, children):
        return 1 if measure(directory, arguments.peers, arguments.seconds, children) else 0


if __name__ == "__main__":
    sys.exit(main())
