"""Measures what idle namespaces cost three voters: ``python -m benchmarks.idle_voters [--count 100] [--locks 0]``.

Each voter is a process with one ``tauraft.Node`` and an embedded ``Cluster`` for each namespace. With ``--standalone``,
each voter is a ``tauraft up`` process, and a separate application process opens the other namespaces through it.

Every voter writes a key, and acquires and releases a lock, in each namespace. The first voter then holds a lock in
``--locks`` of them. After a pause, the benchmark reads each process's processor time and wake-ups from ``/proc``, and
counts the new log entries, each of which is one sync on every voter. It needs Linux.
"""

from __future__ import annotations

import argparse
import gc
import json
import multiprocessing
import os
import resource
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from multiprocessing.connection import Connection
from pathlib import Path

import tauraft

VOTERS = 3
START_TIMEOUT_S = 900


def run_application(data_dir: str, count: int, locks: int, pipe: Connection) -> None:
    """Open and use the namespaces, and then report their state whenever the parent asks, until it sends False."""
    with tauraft.Node(data_dir=data_dir) as node, ExitStack() as held:
        clusters = []
        for number in range(count):
            cluster = node.cluster(f"/raft/idle/{number}", expect=VOTERS).start()
            clusters.append(cluster)
            gc.freeze()  # on a busy machine, full collections during the start would take long enough to cause elections
            cluster.set(data_dir, "used")
            with cluster.lock(data_dir):
                pass
            if number < locks:
                held.enter_context(cluster.lock("held"))
        pipe.send(None)
        while pipe.recv():
            pipe.send([cluster.status() for cluster in clusters])


def usage(pid: int) -> tuple[float, int]:
    """Return the processor seconds of a process, and how often its threads have gone to sleep."""
    seconds, sleeps = 0.0, 0
    for thread in Path(f"/proc/{pid}/task").iterdir():
        seconds += int((thread / "schedstat").read_text().split()[0]) / 1e9
        sleeps += int((thread / "status").read_text().partition("\nvoluntary_ctxt_switches:")[2].split()[0])
    return seconds, sleeps


def start_standalone(data_dirs: list[str], stack: ExitStack) -> list[int]:
    """Start a ``tauraft up`` process on each directory, and return their ids once all are ready."""
    nodes = []
    for data_dir in data_dirs:
        command = [sys.executable, "-m", "tauraft", "up", "/raft/idle/0", "--expect", str(VOTERS)]
        environment = os.environ | {"TAURAFT_DATA_DIR": data_dir}
        nodes.append(stack.enter_context(subprocess.Popen(command, env=environment, stdout=subprocess.PIPE)))
        stack.callback(nodes[-1].terminate)
    for node in nodes:
        assert node.stdout is not None
        node.stdout.readline()
    return [node.pid for node in nodes]


def statuses(pipe: Connection) -> list[tauraft.Status]:
    pipe.send(True)
    return list(pipe.recv())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=int, default=100, help="the number of namespaces")
    parser.add_argument("--locks", type=int, default=0, help="the number of namespaces with a held lock")
    parser.add_argument("--standalone", action="store_true", help="run the voters with `tauraft up`")
    parser.add_argument("--pause", type=float, default=20.0, help="seconds between the last call and the measurement")
    parser.add_argument("--seconds", type=float, default=30.0, help="the length of the measurement")
    arguments = parser.parse_args()
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    context = multiprocessing.get_context("spawn")
    with tempfile.TemporaryDirectory(prefix="idle-") as directory, ExitStack() as stack:
        os.environ["TAURAFT_STATE_DIR"] = directory
        data_dirs = [os.path.join(directory, f"voter-{number}") for number in range(VOTERS)]
        pids = start_standalone(data_dirs, stack) if arguments.standalone else []
        pipes = []
        for number, data_dir in enumerate(data_dirs):
            ours, theirs = context.Pipe()
            locks = 0 if number else arguments.locks
            process = context.Process(target=run_application, args=(data_dir, arguments.count, locks, theirs))
            process.start()
            stack.callback(process.join)
            stack.callback(process.kill)
            assert process.pid is not None
            pids.append(process.pid)
            pipes.append(ours)
        for pipe in pipes:
            if not pipe.poll(START_TIMEOUT_S):
                sys.exit(f"the namespaces did not open within {START_TIMEOUT_S} s")
            pipe.recv()
        time.sleep(arguments.pause)

        first, counted_s = statuses(pipes[0]), time.monotonic()
        before, began_s = [usage(pid) for pid in pids], time.monotonic()
        time.sleep(arguments.seconds)
        after, seconds = [usage(pid) for pid in pids], time.monotonic() - began_s
        last, minutes = statuses(pipes[0]), (time.monotonic() - counted_s) / 60

        percents = [round(100 * (new[0] - old[0]) / seconds, 1) for old, new in zip(before, after, strict=True)]
        wake_ups = [round((new[1] - old[1]) / seconds) for old, new in zip(before, after, strict=True)]
        changes = list(zip(first, last, strict=True))
        result = {
            "namespaces": arguments.count,
            "held_locks": arguments.locks,
            "voter_cpu_percent": percents[:VOTERS],
            "separate_application_cpu_percent": percents[VOTERS:],
            "voter_wake_ups_per_s": wake_ups[:VOTERS],
            "entries_per_minute": round(sum(new.commit_index - old.commit_index for old, new in changes) / minutes),
            "elections": sum(new.term - old.term for old, new in changes),
        }
        print(json.dumps(result), flush=True)


if __name__ == "__main__":
    main()
