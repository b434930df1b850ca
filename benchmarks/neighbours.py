"""Measures how much one demanding client slows down another client.

    python -m benchmarks.neighbours [--workload large_puts] [--tasks 8] [--seconds 3] [--rounds 4]

Three durable members run on loopback, and one client continuously puts 100-byte values. Each round has a quiet phase
and a busy phase. In the busy phase, a second client runs ``--workload`` with ``--tasks`` concurrent tasks.

The exit code is 1 if the first client's median put takes more than twice as long in the busy phases, or if a member's
memory grows by more than 50 MB.
"""

from __future__ import annotations

import argparse
import statistics
import threading
from typing import Any

from benchmarks.bench_cluster import Worker, bench_cluster

MAX_RATIO = 2.0
MAX_MB = 50


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--workload", default="large_puts", choices=("large_puts", "waits", "puts"))
    parser.add_argument("--tasks", type=int, default=8)
    parser.add_argument("--seconds", type=float, default=3.0)
    parser.add_argument("--rounds", type=int, default=4)
    options = parser.parse_args()
    quiet, busy, done = [], [], []
    with bench_cluster() as cluster:
        writer = cluster.client
        other = Worker(["client", *cluster.addresses], cluster.directory).wait_until_ready()
        writer.run("puts", 1, options.seconds)
        before = [_rss_mb(member) for member in cluster.members]
        most = list(before)
        for _ in range(options.rounds):
            quiet.append(writer.run("puts", 1, options.seconds)["p50_us"] / 1000)
            told: list[dict[str, Any]] = []
            work = threading.Thread(
                target=lambda told=told: told.append(other.run(options.workload, options.tasks, 1.5 * options.seconds))
            )
            work.start()
            busy.append(writer.run("puts", 1, options.seconds)["p50_us"] / 1000)
            most = [max(old, _rss_mb(member)) for old, member in zip(most, cluster.members, strict=True)]
            work.join()
            done.append(told[0]["per_second"])
        other.close()
    ratio = statistics.median(b / q for b, q in zip(busy, quiet, strict=True))
    grown = max(b - a for a, b in zip(before, most, strict=True))
    print(f"median put: {statistics.median(quiet):.1f} -> {statistics.median(busy):.1f} ms, {ratio:.2f} times as long")
    print(f"memory of a member: {max(before):.0f} MB, at most {grown:.0f} MB more")
    print(f"{options.workload}: {statistics.median(done):.1f} a second")
    return int(ratio > MAX_RATIO or grown > MAX_MB)


def _rss_mb(member: Worker) -> float:
    return float(member.ask(ask="state")["rss_bytes"]) / 1e6


if __name__ == "__main__":
    raise SystemExit(main())
