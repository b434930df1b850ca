"""Measures the time from starting a process to its first acknowledged write, including imports.

Run it with ``python -m benchmarks.cold_start``. Each round starts with empty directories and the ``local`` preset, and
measures four cases.

"alone" is a single node. "standby" is a second process that uses the first one's data directory. "three together" is
three nodes that start at once, each with its own directory; the slowest node counts. "three again" is the same three
nodes, restarted after SIGKILL.

With ``--imports``, the benchmark instead prints the twenty slowest imports of a single node.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from tests.cluster.harness import Processes, Worker

SCRIPT = """
import sys
import tauraft
directory = sys.argv[1] or None
with tauraft.Cluster("/raft/cold", preset="local", data_dir=directory) as cluster:
    cluster.kv.put("first", b"write")
    print(cluster.state, flush=True)
    sys.stdin.read()
"""


def start(processes: Processes, directories: list[str]) -> tuple[float, list[Worker]]:
    """Start a process for each directory. Return the seconds until all of them have written, and the processes."""
    began = time.monotonic()
    # The interpreter option -s makes the harness start a new interpreter. Without an option, the harness would fork a
    # process that has already imported tauraft.
    workers = [processes.start(["-s", "-c", SCRIPT, directory]) for directory in directories]
    for worker in workers:
        worker.line()
    return time.monotonic() - began, workers


def one_round() -> dict[str, float]:
    with tempfile.TemporaryDirectory(prefix="cold-start-") as directory:
        processes = Processes(Path(directory))
        try:
            found = {}
            found["alone"], first = start(processes, [""])
            found["standby"], second = start(processes, [""])
            for worker in first + second:
                worker.kill()
            three = [str(Path(directory) / f"d{number}") for number in range(3)]
            found["three together"], workers = start(processes, three)
            for worker in workers:
                worker.kill()
            found["three again"], workers = start(processes, three)
        finally:
            processes.end()
    return found


def imports() -> str:
    with tempfile.TemporaryDirectory(prefix="cold-start-") as directory:
        environment = {**os.environ, "TAURAFT_STATE_DIR": directory}
        done = subprocess.run(
            [sys.executable, "-X", "importtime", "-c", SCRIPT, ""],
            stdin=subprocess.DEVNULL, capture_output=True, text=True, env=environment, check=True,
        )  # fmt: skip
    lines = [line for line in done.stderr.splitlines() if line.startswith("import time:") and "self" not in line]
    lines.sort(key=lambda line: -int(line.split("|")[1]))
    return "\n".join(lines[:20])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--imports", action="store_true")
    arguments = parser.parse_args()
    if arguments.imports:
        print(imports())
        return
    rounds = [one_round() for _ in range(arguments.rounds)]
    print(
        json.dumps(
            {
                case: {
                    "median_s": round(statistics.median(found[case] for found in rounds), 2),
                    "max_s": round(max(found[case] for found in rounds), 2),
                }
                for case in rounds[0]
            }
        )
    )


if __name__ == "__main__":
    main()
