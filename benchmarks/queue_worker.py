"""Compares the rate of one queue worker with and without ``background_ack``, on three durable members.

    python -m benchmarks.queue_worker [--turns 7]

The worker runs inside the leader, inside a follower, and as a client in a fourth process. In each place the two modes
take turns at draining a filled queue, so that noise affects both. The benchmark prints the medians of the rates, of the
log entries for each item, and of the ratio within a turn. The exit code is 1 if a ratio is below 1.4.
"""

from __future__ import annotations

import argparse
import json
import sys
from statistics import median
from typing import Final

from benchmarks.bench_cluster import bench_cluster

MIN_RATIO: Final = 1.4
TURN_S: Final = 0.7
MODES: Final = {"default": "items", "background_ack": "items_background_ack"}  # the workload of each mode


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--turns", type=int, default=7, help="how often each mode is measured in each place")
    turns = parser.parse_args().turns
    ratios = []
    with bench_cluster() as cluster:
        leader = cluster.leader
        follower = next(member for member in cluster.members if member is not leader)
        for place, worker in (("leader", leader), ("follower", follower), ("client", cluster.client)):
            pairs = [{mode: worker.run(name, 1, TURN_S) for mode, name in MODES.items()} for _ in range(turns)]
            ratios.append(
                median(pair["background_ack"]["per_second"] / pair["default"]["per_second"] for pair in pairs)
            )
            medians = {
                figure: {mode: round(median(pair[mode][figure] for pair in pairs), 2) for mode in MODES}
                for figure in ("per_second", "entries_each")
            }
            print(json.dumps({"place": place, **medians, "ratio": round(ratios[-1], 2)}), flush=True)
    return 0 if min(ratios) >= MIN_RATIO else 1


if __name__ == "__main__":
    sys.exit(main())
