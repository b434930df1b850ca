"""Measures how much Python's default garbage collector settings slow down embedded voters.

Run it with ``python -m benchmarks.collector``. Three processes each run an ``AsyncCluster``. The leader's process
writes with 64 puts in flight, and then with one put at a time.

Runs alternate between Python's default collection threshold and the threshold that ``tauraft up`` uses. For each
threshold, the benchmark prints the medians of throughput, p99 latency, the collector's share of the processor time of
all three processes, and the longest collection.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import multiprocessing
import os
import statistics
import tempfile
import time
from contextlib import ExitStack
from multiprocessing.connection import Connection

import tauraft
from tauraft.cli.commands.up import COLLECT_AFTER

VOTERS = 3
KEYS = 1_000


class Pauses(list[float]):
    """A list of the processor seconds that each garbage collection took. Add it to ``gc.callbacks`` to fill it."""

    began_s = 0.0

    def __call__(self, phase: str, details: object) -> None:
        if phase == "start":
            self.began_s = time.thread_time()
        else:
            self.append(time.thread_time() - self.began_s)


async def write(cluster: tauraft.AsyncCluster, writers: int, seconds: float) -> list[float]:
    """Return the latency of each put."""
    latencies: list[float] = []
    end_s = time.monotonic() + seconds

    async def writer(number: int) -> None:
        while (began_s := time.monotonic()) < end_s:
            await cluster.kv.put(f"k{number % KEYS}", bytes(100))
            latencies.append(time.monotonic() - began_s)
            number += writers

    await asyncio.gather(*map(writer, range(writers)))
    return latencies


async def serve(data_dir: str, pipe: Connection) -> None:
    """Run a voter, and write whenever the parent sends (writers, seconds).

    Each reply has the put latencies, and the processor time and collection pauses since the previous reply.
    """
    gc.callbacks.append(pauses := Pauses())
    async with tauraft.AsyncCluster("/raft/collector", data_dir=data_dir, expect=VOTERS) as cluster:
        await cluster.kv.put("ready", b"")
        pipe.send(cluster.state == "leader")
        began_s = time.process_time()
        while True:
            latencies = await write(cluster, *await asyncio.to_thread(pipe.recv))
            pipe.send((latencies, time.process_time() - began_s, list(pauses)))
            began_s = time.process_time()
            pauses.clear()


def run_voter(data_dir: str, threshold: int | None, pipe: Connection) -> None:
    if threshold is not None:
        gc.set_threshold(threshold)
    asyncio.run(serve(data_dir, pipe))


def measure(pipes: list[Connection], writers: int, seconds: float) -> dict[str, float]:
    """Let the first voter write, and return the figures."""
    answers = []
    for pipe, load in zip(pipes, [(writers, seconds), (0, 0), (0, 0)], strict=True):
        pipe.send(load)
        answers.append(pipe.recv())
    latencies = sorted(answers[0][0])
    processor_s = sum(answer[1] for answer in answers)
    pauses = [pause for answer in answers for pause in answer[2]]
    figures = {
        "puts per second": len(latencies) / seconds,
        "p99 latency, ms": 1e3 * latencies[len(latencies) * 99 // 100],
        "collector's share, %": 100 * sum(pauses) / processor_s,
        "longest collection, ms": 1e3 * max(pauses, default=0),
    }
    return {f"{writers} in flight: {name}": value for name, value in figures.items()}


def run_cluster(threshold: int | None, seconds: float) -> dict[str, float]:
    context = multiprocessing.get_context("spawn")
    with tempfile.TemporaryDirectory(prefix="collector-") as directory, ExitStack() as stack:
        os.environ["TAURAFT_STATE_DIR"] = directory
        pipes = []
        for number in range(VOTERS):
            ours, theirs = context.Pipe()
            process = context.Process(target=run_voter, args=(os.path.join(directory, str(number)), threshold, theirs))
            process.start()
            stack.callback(process.join)
            stack.callback(process.kill)
            theirs.close()
            pipes.append(ours)
        pipes.sort(key=lambda pipe: not pipe.recv())  # the leader first
        measure(pipes, 64, 1.0)  # to warm up
        return measure(pipes, 64, seconds) | measure(pipes, 1, seconds)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", type=int, default=3, help="how often each setting is measured")
    parser.add_argument("--seconds", type=float, default=5.0, help="the length of each measurement")
    arguments = parser.parse_args()
    runs = [[run_cluster(one, arguments.seconds) for one in (None, COLLECT_AFTER)] for _ in range(arguments.runs)]
    print(f"| | default threshold | gc.set_threshold({COLLECT_AFTER:_}) |\n|---|---|---|")
    for name in runs[0][0]:
        default, raised = (statistics.median(run[side][name] for run in runs) for side in (0, 1))
        print(f"| {name} | {default:,.1f} | {raised:,.1f} |")


if __name__ == "__main__":
    main()
