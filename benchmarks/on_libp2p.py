"""Measures the overhead of a py-libp2p host: ``python -m benchmarks.on_libp2p``. It needs ``tauraft[libp2p]``.

The benchmark compares the default transport with the options ``libp2p=`` and ``host=``. For each of them, three members
run in three processes on loopback. The leader writes 100-byte values, first one at a time and then 64 at once.

Processor time is the total of all three processes. Memory is measured in the leader's process.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from contextlib import AsyncExitStack
from typing import Any

import psutil
import trio

import tauraft

KINDS = ("default", "libp2p", "host")
LOADS = ((1, 1_000), (64, 200))  # tasks, and puts per task
IDLE_S = 10.0


async def member(kind: str, data_dir: str) -> None:
    """Run a member. For each line of input, run the load that it describes, and print whether this member leads."""
    options: dict[str, Any] = {"data_dir": data_dir, "expect": 3, "discovery": ["local"]}
    async with AsyncExitStack() as stack:
        if kind == "libp2p":
            options["libp2p"] = ["127.0.0.1:0"]
        elif kind == "host":
            from libp2p import new_host
            from multiaddr import Multiaddr

            options["host"] = new_host()
            await stack.enter_async_context(options["host"].run([Multiaddr("/ip4/127.0.0.1/tcp/0")]))
        cluster = await stack.enter_async_context(tauraft.AsyncCluster("/raft/benchmark", **options))

        async def put(count: int) -> None:
            for number in range(count):
                await cluster.kv.put(f"key-{number}", bytes(100))

        while line := await trio.to_thread.run_sync(sys.stdin.readline):
            tasks, count = json.loads(line)
            async with trio.open_nursery() as nursery:
                for _ in range(tasks):
                    nursery.start_soon(put, count)
            print(json.dumps(cluster.is_leader), flush=True)


def ask(process: subprocess.Popen[str], tasks: int, count: int) -> bool:
    assert process.stdin is not None and process.stdout is not None
    print(json.dumps([tasks, count]), file=process.stdin, flush=True)
    return bool(json.loads(process.stdout.readline()))


def measure(kind: str, directory: str) -> dict[str, object]:
    command = [sys.executable, "-m", "benchmarks.on_libp2p", kind]
    environment = {**os.environ, "TAURAFT_STATE_DIR": directory}
    members = [
        subprocess.Popen(
            [*command, f"{directory}/{name}"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment
        )
        for name in "abc"
    ]

    def used_s() -> float:
        return sum(sum(psutil.Process(one.pid).cpu_times()[:2]) for one in members)

    result: dict[str, object] = {"kind": kind}
    try:
        (leader,) = [one for one in members if ask(one, 1, 50)]
        result["memory_mb"] = round(psutil.Process(leader.pid).memory_info().rss / 1e6)
        for tasks, count in LOADS:
            began_s, before_s = time.monotonic(), used_s()
            ask(leader, tasks, count)
            result[f"puts_per_s_{tasks}"] = round(tasks * count / (time.monotonic() - began_s))
            result[f"processor_us_per_put_{tasks}"] = round((used_s() - before_s) / (tasks * count) * 1e6)
        before_s = used_s()
        time.sleep(IDLE_S)
        result["idle_percent_per_member"] = round((used_s() - before_s) / IDLE_S / len(members) * 100, 1)
    finally:
        for one in members:
            one.kill()
            one.communicate()
    return result


def main() -> None:
    for kind in KINDS:
        with tempfile.TemporaryDirectory(prefix="on-libp2p-") as directory:
            print(json.dumps(measure(kind, directory)), flush=True)


if __name__ == "__main__":
    if sys.argv[1:]:
        trio.run(member, *sys.argv[1:])
    else:
        main()
