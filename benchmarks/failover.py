"""Measures how long writes pause when the leader's process is killed or hangs.

Run it with ``python -m benchmarks.failover``. Three voters run in separate processes, each with its own data directory.
Two writers put keys continuously: "remote" is a ``Client`` in the benchmark's process, and "follower" writes from a
follower's process.

Each round kills the leader with SIGKILL, and records each writer's longest pause between two acknowledgements. The
killed node then restarts and catches up.

With ``--fault freeze``, each round stops the leader with SIGSTOP instead, and lets it continue once both writers have
resumed. A stopped process keeps its connections open, as a host does that hangs or loses power, so the others notice
only after a timeout. The pause therefore depends on ``--preset``.

At the end, every acknowledged key must exist and have version 1. The exit code is 1 if a write was lost or applied
twice.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import tauraft
from tests.cluster.harness import Processes, Worker
from tests.cluster.worker import Writes
from tests.polling import wait_until

NAMESPACE = "/raft/failover"


class Run:
    def __init__(self, processes: Processes, preset: str, freezes: bool) -> None:
        self.processes, self.preset, self.freezes = processes, preset, freezes
        self.nodes: list[Worker] = processes.nodes(3, NAMESPACE, preset=preset)
        self.gaps: dict[str, list[float]] = {"remote": [], "follower": []}
        self.acknowledged: list[str] = []
        self.errors: list[str] = []

    def settle(self) -> None:
        wait_until(
            lambda: all(
                node.ask("[m.role for m in cluster.members()]") == ["voter"] * 3 and node.ask("cluster.leader")
                for node in self.nodes
            ),
            "three voters that know their leader",
        )
        # Wait for all nodes to catch up. Otherwise the pause would include the time that a follower needs to do so.
        indexes = lambda: [node.ask("cluster.status().applied_index") for node in self.nodes]  # noqa: E731
        wait_until(lambda: max(found := indexes()) - min(found) < 20, "all are caught up")

    def round(self, number: int) -> None:
        self.settle()
        leader = next(node for node in self.nodes if node.ask("cluster.is_leader"))
        place = self.nodes.index(leader)
        follower = self.nodes[(place + 1) % 3]
        addresses = [address for node in self.nodes for address in node.ask("list(cluster.addresses)")]
        with tauraft.Client(NAMESPACE, addresses, timeout=20) as client:
            remote = Writes(client, f"remote-{number}")
            follower.ask(f"kept.__setitem__('writes', Writes(cluster, 'follower-{number}'))")
            time.sleep(0.5)
            failed_at = time.monotonic()
            if self.freezes:
                leader.stop()
            else:
                leader.kill()

            def go_on() -> bool:
                last = follower.ask("kept['writes'].times[-1]")
                return bool(min(last, remote.times[-1]) > failed_at + 0.05 and time.monotonic() > failed_at + 0.7)

            wait_until(go_on, "writes flow again")
            time.sleep(0.3)
            told: dict[str, Any] = {"remote": remote.end(), "follower": follower.ask("kept['writes'].end()")}
        for name, found in told.items():
            self.gaps[name].append(found["longest_gap_s"])
            self.acknowledged += found["keys"]
            self.errors += found["errors"]
        if self.freezes:
            leader.go_on()
            wait_until(lambda: not leader.ask("cluster.is_leader"), "the former leader steps down")
            return
        self.nodes[place] = self.processes.node(
            NAMESPACE, data_dir=str(self.processes.directory / f"d{place}"), preset=self.preset
        )

    def judge(self) -> tuple[int, int]:
        """Return the number of acknowledged writes that were lost, and the number of writes applied more than once."""
        self.settle()
        node = self.nodes[0]
        versions: dict[str, int] = {}
        for writer in ("remote", "follower"):
            for number in range(len(self.gaps["remote"])):
                versions.update(node.ask(f"{{e.key: e.version for e in cluster.kv.items('{writer}-{number}/')}}"))
        lost = sum(key not in versions for key in self.acknowledged)
        return lost, sum(version != 1 for version in versions.values())


def summary(gaps: list[float]) -> dict[str, float]:
    ordered = sorted(gaps)
    return {
        "p50_ms": round(1000 * statistics.median(ordered)),
        "p95_ms": round(1000 * ordered[min(len(ordered) - 1, round(0.95 * (len(ordered) - 1)))]),
        "max_ms": round(1000 * ordered[-1]),
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=20)
    parser.add_argument("--preset", default="local")
    parser.add_argument("--fault", choices=["kill", "freeze"], default="kill", help="what happens to the leader")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="failover-") as directory:
        processes = Processes(Path(directory))
        os.environ["TAURAFT_STATE_DIR"] = str(processes.state)  # the client reads the members' cluster key from here
        try:
            run = Run(processes, arguments.preset, arguments.fault == "freeze")
            for number in range(arguments.rounds):
                run.round(number)
                last = {name: round(1000 * gaps[-1]) for name, gaps in run.gaps.items()}
                print(f"round {number + 1}: {last} ms", file=sys.stderr, flush=True)
            lost, twice = run.judge()
        finally:
            processes.end()
    print(
        json.dumps(
            {
                "rounds": arguments.rounds,
                "preset": arguments.preset,
                "fault": arguments.fault,
                **{name: summary(gaps) for name, gaps in run.gaps.items()},
                "acknowledged": len(run.acknowledged),
                "lost": lost,
                "applied_twice": twice,
                "errors": run.errors,
            }
        )
    )
    return 1 if lost or twice else 0


if __name__ == "__main__":
    sys.exit(main())
