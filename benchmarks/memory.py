"""Checks that the memory of members and clients levels off under a load that never repeats a name or a session.

    python -m benchmarks.memory [--rounds 60000] [--per-client 10]

Three members run ``tauraft up``, and this process runs one client after another. A *round* uses a lock, a key with a
TTL, a queue item, a semaphore and a counter. Each client runs its rounds concurrently, and then closes.

The members' caches and records (docs/internals/quota.md) are full after about 13,000 rounds. Snapshots make the memory
rise and fall, so the benchmark compares the median of the last quarter of the run with that of the third. The exit code
is 1 if any process has grown by more than 2 MiB between them. The benchmark needs Linux.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import socket
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import tauraft

NAMESPACE = "/raft/memory"
MAX_GROWTH_MIB = 2.0
SAMPLES = 40
TIMEOUT_S = 60  # a slow machine must not end the run


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=60_000)
    parser.add_argument("--per-client", type=int, default=10, help="how many rounds each client runs")
    options = parser.parse_args()
    with three_members() as (addresses, pids):
        samples = asyncio.run(measure(addresses, [*pids, os.getpid()], options.rounds, options.per_client))
    quarter = SAMPLES // 4
    growths_mib = [
        statistics.median(sizes[-quarter:]) - statistics.median(sizes[-2 * quarter : -quarter])
        for sizes in zip(*samples, strict=True)
    ]
    print("growth in the last quarter, MiB:", *[f"{growth:+.1f}" for growth in growths_mib])
    return int(max(growths_mib) > MAX_GROWTH_MIB)


@contextmanager
def three_members() -> Iterator[tuple[list[str], list[int]]]:
    """Run a cluster in a temporary directory, and yield its members' addresses and process ids."""
    with ExitStack() as stack:
        probes = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(3)]
        addresses = [f"127.0.0.1:{probe.getsockname()[1]}" for probe in probes]
    up = [sys.executable, "-m", "tauraft", "up", NAMESPACE, "--expect=3", *[f"--peer={one}" for one in addresses]]
    with tempfile.TemporaryDirectory() as root, ExitStack() as stack:
        os.environ["TAURAFT_STATE_DIR"] = f"{root}/state"
        pids = []
        for number, address in enumerate(addresses):
            command = [*up, f"--data-dir={root}/{number}", f"--listen={address}"]
            member = stack.enter_context(subprocess.Popen(command, stdout=subprocess.DEVNULL))
            stack.callback(member.kill)
            pids.append(member.pid)
        yield addresses, pids


async def measure(addresses: Sequence[str], pids: Sequence[int], rounds: int, per_client: int) -> list[list[float]]:
    """Run the load, and return ``SAMPLES`` evenly spaced readings of each process's memory."""
    print("rounds, then MiB (file descriptors) of the three members and of the clients' process")
    samples, done = [], 0
    for sample in range(1, SAMPLES + 1):
        while done < rounds * sample // SAMPLES:
            async with tauraft.AsyncClient(NAMESPACE, addresses, timeout=TIMEOUT_S, session_ttl=TIMEOUT_S) as client:
                await asyncio.gather(*[one_round(client, f"name-{done + one}") for one in range(per_client)])
            done += per_client
        samples.append([memory_mib(pid) for pid in pids])
        files = [len(os.listdir(f"/proc/{pid}/fd")) for pid in pids]
        columns = [f"{size:7.1f} ({count})" for size, count in zip(samples[-1], files, strict=True)]
        print(f"{done:7}", *columns, flush=True)
    return samples


async def one_round(client: tauraft.AsyncClient, name: str) -> None:
    async with client.lock(name):
        await client.kv.put(name, b"x" * 200, ttl=5)
    queue = client.queue("work")
    await queue.put(name)
    async with queue.claim(timeout=TIMEOUT_S, visibility=TIMEOUT_S):
        pass
    async with client.semaphore(name, 2):
        await client.counter("rounds").add(1)


def memory_mib(pid: int) -> float:
    """Return the resident memory of a process, without the files that it has mapped."""
    status = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    return int(status["RssAnon"].split()[0]) / 1024


if __name__ == "__main__":
    sys.exit(main())
