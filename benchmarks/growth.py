"""Checks that the cost of an operation stays nearly constant as bursts or the log grow.

By default, ``python -m benchmarks.growth`` runs the burst workloads of ``benchmarks.crowds``. Each workload runs at its
base size and at ten times that size. The sizes alternate, so that noise affects both. At the larger size, an item may
cost at most 1.5 times as much, and an unrelated client may wait at most 100 ms. The exit code is 1 if either limit is
exceeded. The limit on waiting is meaningful only on a quiet machine.

With ``--entries 1000000``, the benchmark instead measures how a long log affects writes and restarts. It starts two
durable single-member clusters. The large cluster writes ``--entries`` log entries to ``--keys`` keys. The small cluster
writes a thousandth of the entries to a hundredth of the keys. Batching is off during this phase, so each put is one
entry.

The two clusters then alternate ``--turns`` times, with 300 puts each time, and the benchmark compares their median
latencies. Finally, it kills the large cluster with SIGKILL, and measures the time from the restart to the first
acknowledged write.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import tauraft
from benchmarks.crowds import CROWDS
from tauraft.server.replica.proposing import proposals

NAMESPACE = "/raft/growth"
VALUE = b"v" * 100
MAX_RATIO = 1.3
MAX_RESTART_S = 10.0
TIMES = 10
MAX_CROWD_RATIO = 1.5
MAX_WAIT_MS = 100.0


async def serve(data_dir: str) -> None:
    """Run a member. Read one JSON request per line from stdin, and print one JSON reply per line."""
    loop = asyncio.get_running_loop()
    async with tauraft.AsyncCluster(
        NAMESPACE, data_dir=data_dir, preset="local", bootstrap_timeout=0.1, timeout=60
    ) as cluster:
        await cluster.kv.put("first", VALUE)
        say({"ready": True})
        while line := await loop.run_in_executor(None, sys.stdin.readline):
            order: dict[str, int] = json.loads(line)
            if "fill" in order:
                say(await fill(cluster, order["fill"], order["keys"]))
            else:
                say({"latencies_us": await put_one_by_one(cluster, order["measure"], order["keys"])})


async def fill(cluster: tauraft.AsyncCluster, entries: int, keys: int) -> dict[str, Any]:
    usual, proposals.MAX_BATCH_ITEMS = proposals.MAX_BATCH_ITEMS, 1
    numbers = iter(range(entries))

    async def work() -> None:
        for number in numbers:
            await cluster.kv.put(f"key/{number % keys}", VALUE)

    began = time.monotonic()
    await asyncio.gather(*(work() for _ in range(64)))
    proposals.MAX_BATCH_ITEMS = usual
    pages = int(Path("/proc/self/statm").read_text().split()[1])
    return {
        "seconds": round(time.monotonic() - began, 1),
        "log_index": (await cluster.status()).commit_index,
        "keys": await cluster.kv.count("key/"),
        "memory_mb": round(pages * resource.getpagesize() / 1e6),
    }


async def put_one_by_one(cluster: tauraft.AsyncCluster, count: int, keys: int) -> list[float]:
    found = []
    for number in range(count):
        began = time.perf_counter()
        await cluster.kv.put(f"key/{number * 7919 % keys}", VALUE)
        found.append((time.perf_counter() - began) * 1e6)
    return found


def say(told: dict[str, Any]) -> None:
    print(json.dumps(told), flush=True)


class Member:
    def __init__(self, data_dir: Path, state_dir: str) -> None:
        self.began = time.monotonic()
        environment = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
        self.process = subprocess.Popen(
            [sys.executable, "-m", "benchmarks.growth", "--serve", str(data_dir)],
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env={**environment, "TAURAFT_STATE_DIR": state_dir},
        )  # fmt: skip
        self.hear()
        self.started_s = time.monotonic() - self.began

    def ask(self, **order: int) -> dict[str, Any]:
        assert self.process.stdin is not None
        self.process.stdin.write(json.dumps(order) + "\n")
        self.process.stdin.flush()
        return self.hear()

    def hear(self) -> dict[str, Any]:
        assert self.process.stdout is not None
        line = self.process.stdout.readline()
        if not line:
            raise SystemExit("a member ended; its words are above")
        heard: dict[str, Any] = json.loads(line)
        return heard

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()


def measure_crowds(names: list[str], repeat: int) -> int:
    are_kept = []
    for name in names:
        usual = CROWDS[name][1]
        found: dict[int, list[dict[str, float]]] = {usual: [], TIMES * usual: []}
        for _ in range(repeat):
            for count, measured in found.items():
                measured.append(measure_crowd(name, count))
        small, large = (min(one["us_each"] for one in measured) for measured in found.values())
        worst_ms = min(one["worst_ms"] for one in found[TIMES * usual])
        are_kept.append(large <= MAX_CROWD_RATIO * small and worst_ms <= MAX_WAIT_MS)
        say(
            {
                "what": name,
                "us_each": {str(usual): small, str(TIMES * usual): large},
                "ratio": round(large / small, 2),
                "worst_wait_of_others_ms": worst_ms,
                "is_kept": are_kept[-1],
            }
        )
    return 0 if all(are_kept) else 1


def measure_crowd(name: str, count: int) -> dict[str, float]:
    with tempfile.TemporaryDirectory(prefix="growth-") as directory:
        done = subprocess.run(
            [sys.executable, "-m", "benchmarks.crowds", name, str(count)],
            stdout=subprocess.PIPE, text=True, check=True, env={**os.environ, "TAURAFT_STATE_DIR": directory},
        )  # fmt: skip
    measured: dict[str, float] = json.loads(done.stdout)
    return measured


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("crowds", nargs="*", help=f"the bursts to measure (all by default): {', '.join(CROWDS)}")
    parser.add_argument("--repeat", type=int, default=1, help="how often each burst is measured; the best run counts")
    parser.add_argument("--entries", type=int, default=None)
    parser.add_argument("--keys", type=int, default=100_000)
    parser.add_argument("--turns", type=int, default=10)
    parser.add_argument("--serve", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.serve:
        asyncio.run(serve(arguments.serve))
        return 0
    if unknown := set(arguments.crowds) - set(CROWDS):
        parser.error(f"there is no {', '.join(sorted(unknown))}")
    if arguments.entries is None:
        return measure_crowds(arguments.crowds or list(CROWDS), arguments.repeat)
    small_size = {"fill": max(1, arguments.entries // 1_000), "keys": max(1, arguments.keys // 100)}
    with tempfile.TemporaryDirectory(prefix="growth-") as directory:
        members: list[Member] = []
        try:
            small = Member(Path(directory) / "small", f"{directory}/state-small")
            members.append(small)
            large = Member(Path(directory) / "large", f"{directory}/state-large")
            members.append(large)
            small.ask(**small_size)
            filled = large.ask(fill=arguments.entries, keys=arguments.keys)
            print(f"filled: {filled}", file=sys.stderr, flush=True)
            times: dict[str, list[float]] = {"small": [], "large": []}
            for _ in range(arguments.turns):
                times["small"] += small.ask(measure=300, keys=small_size["keys"])["latencies_us"]
                times["large"] += large.ask(measure=300, keys=arguments.keys)["latencies_us"]
            large.kill()
            again = Member(Path(directory) / "large", f"{directory}/state-large")
            members.append(again)
            restart_s = again.started_s
        finally:
            for member in members:
                member.kill()
    medians = {name: statistics.median(found) for name, found in times.items()}
    ratio = medians["large"] / medians["small"]
    is_kept = ratio <= MAX_RATIO and restart_s < MAX_RESTART_S
    say(
        {
            "filled": filled,
            "put_p50_us": {name: round(value) for name, value in medians.items()},
            "put_p99_us": {name: round(statistics.quantiles(found, n=100)[98]) for name, found in times.items()},
            "ratio": round(ratio, 2),
            "restart_s": round(restart_s, 2),
            "is_kept": is_kept,
        }
    )
    return 0 if is_kept else 1


if __name__ == "__main__":
    sys.exit(main())
