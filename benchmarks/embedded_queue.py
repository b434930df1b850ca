"""Checks that a long queue neither pauses the application that embeds its member, nor makes a put more expensive.

    python -m benchmarks.embedded_queue [--items 500000]

Two processes each embed the only member of a cluster, with Python's default garbage collector settings. One fills its
queue with 10,000 items, and the other with ITEMS. They then take turns at single puts, so that a change in the
machine's speed affects both alike. Finally the members are closed, and their states are freed.

A large state is written to a snapshot only once in tens of thousands of puts, so the turns contain no snapshot. Each
member therefore takes one afterwards, and the cost of a put includes its share of that snapshot's CPU time.

While the large member is filled and closed, one thread of its process sleeps for a moment again and again, as an
application's thread might. During the fill, a second thread reads from the member. The longest delay of each is printed.

The exit code is 1 if a pause exceeds 0.5 s, or if a put takes more than 1.3 times as much CPU time with ITEMS items.
"""

from __future__ import annotations

import argparse
import gc
import multiprocessing
import os
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from multiprocessing.connection import Connection

import tauraft
from benchmarks.collector import Pauses
from benchmarks.loop_beat import replica_of

FEW = 10_000
BATCH = 500
BODY = bytes(100)
ROUNDS, PUTS_A_ROUND = 10, 200
MAX_PAUSE_S = 0.5
MAX_RATIO = 1.3
PROBE_INTERVAL_S = 0.02


@contextmanager
def probing(probe: Callable[[], object]) -> Iterator[list[float]]:
    """Call ``probe`` repeatedly in a thread while the block runs. Yield the list of its delays in seconds."""
    delays, is_over = [0.0], threading.Event()

    def repeat() -> None:
        while not is_over.is_set():
            began_s = time.monotonic()
            time.sleep(PROBE_INTERVAL_S)
            probe()
            delays.append(time.monotonic() - began_s - PROBE_INTERVAL_S)

    thread = threading.Thread(target=repeat)
    thread.start()
    try:
        yield delays
    finally:
        is_over.set()
        thread.join()


@contextmanager
def phase(pauses: dict[str, list[float]], name: str, cluster: tauraft.Cluster | None = None) -> Iterator[None]:
    """Record the longest garbage collection, delay of a thread and delay of a read during the block, in seconds."""
    gc.callbacks.append(collections := Pauses())
    with ExitStack() as stack:
        probes = [collections, stack.enter_context(probing(lambda: None))]
        if cluster is not None:
            probes.append(stack.enter_context(probing(lambda: cluster.kv.get("probe", consistency="stale"))))
        yield
    gc.callbacks.remove(collections)
    pauses[name] = [max(delays, default=0.0) for delays in probes]


def take_snapshot(cluster: tauraft.Cluster) -> None:
    """Take a snapshot, and wait for the work that follows it in the background."""
    cluster.snapshot()
    used_s = 1.0
    while used_s > 0.05:
        began_s = time.process_time()
        time.sleep(0.5)
        used_s = time.process_time() - began_s


def snapshot_share_s(cluster: tauraft.Cluster) -> float:
    """Take a snapshot, and return the part of its CPU time that the commands since the previous one account for."""
    compaction = replica_of(cluster).compaction
    # With the default settings, a snapshot is due after commands that cost at least as much as the previous snapshot.
    share: float = compaction._newest.commands_since(compaction._machine) / compaction._newest.snapshot_cost
    began_s = time.process_time()
    take_snapshot(cluster)
    return share * (time.process_time() - began_s)


def run_member(directory: str, items: int, pipe: Connection) -> None:
    """Fill a queue, and time the number of puts that the parent sends, until that is 0. Then close the member."""
    os.environ["TAURAFT_STATE_DIR"] = directory
    pauses: dict[str, list[float]] = {}
    cluster = tauraft.Cluster(
        "/raft/queue", data_dir=f"{directory}/data", force_bootstrap=True, discovery=[], timeout=60
    )
    cluster.start()
    queue, halves_s = cluster.queue("items"), []
    queue.stats()
    with phase(pauses, "filling, with snapshots", cluster):
        for _ in range(2):
            began_s = time.process_time()
            for _ in range(items // 2 // BATCH):
                queue.put_many([BODY] * BATCH)
            halves_s.append(time.process_time() - began_s)
        cluster.snapshot()
    take_snapshot(cluster)  # the snapshots that the fill has made due must not run during the single puts
    pipe.send(halves_s)
    while puts := pipe.recv():
        began_s = time.process_time()
        for _ in range(puts):
            queue.put(BODY)
        pipe.send((time.process_time() - began_s) / puts)
    pipe.send(snapshot_share_s(cluster) / (ROUNDS * PUTS_A_ROUND))
    with phase(pauses, "closing, and freeing the state"):
        cluster.close()
        del cluster, queue
        gc.collect()
    pipe.send(pauses)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--items", type=int, default=500_000)
    items = parser.parse_args().items
    context = multiprocessing.get_context("spawn")
    with ExitStack() as stack:
        pipes = []
        for count in (FEW, items):
            directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="embedded-queue-"))
            ours, theirs = context.Pipe()
            process = context.Process(target=run_member, args=(directory, count, theirs))
            process.start()
            stack.callback(process.join)
            stack.callback(process.kill)
            theirs.close()
            pipes.append(ours)
        _, halves_s = (pipe.recv() for pipe in pipes)
        puts_s: list[list[float]] = [[], []]
        for _ in range(ROUNDS):
            for pipe, taken_s in zip(pipes, puts_s, strict=True):
                pipe.send(PUTS_A_ROUND)
                taken_s.append(pipe.recv())
        snapshots_s = []
        for pipe in pipes:
            pipe.send(0)
            snapshots_s.append(pipe.recv())
            pauses: dict[str, list[float]] = pipe.recv()  # those of the large process come last
    print("| Phase | Longest collection, CPU ms | Longest delay of a thread, ms | Longest delay of a read, ms |")
    print("|---|---|---|---|")
    for name, longest_s in pauses.items():
        print(f"| {name} |", *(f"{1e3 * one:.0f} |" for one in longest_s))
    few_s, many_s = (statistics.mean(taken_s) + share_s for taken_s, share_s in zip(puts_s, snapshots_s, strict=True))
    print(f"CPU seconds to fill the first half: {halves_s[0]:.1f}; the second half: {halves_s[1]:.1f}")
    print(f"CPU ms for a put with {FEW:,} items: {1e3 * few_s:.2f}; with {items:,}: {1e3 * many_s:.2f}")
    print(f"of which for snapshots: {1e3 * snapshots_s[0]:.2f} and {1e3 * snapshots_s[1]:.2f}")
    print(f"ratio: {many_s / few_s:.2f}")
    return int(max(map(max, pauses.values())) > MAX_PAUSE_S or many_s / few_s > MAX_RATIO)


if __name__ == "__main__":
    sys.exit(main())
