"""Parses the command line, runs each side in a new process, and prints the medians as a Markdown table."""

from __future__ import annotations

import argparse
import shutil
import tempfile
from concurrent.futures import ProcessPoolExecutor
from importlib.util import find_spec
from multiprocessing import get_context
from statistics import median

import benchmarks.features
from benchmarks.features.side import run_side

# The peer of each group. The module of that name has the functions ``of_tauraft`` and ``of_peer``.
_PEERS = {
    "cache": "Django's RedisCache",
    "queues": "Dramatiq on Redis",
    "rates": "limits on Redis",
    "coordination": "Redis",
    "keys": "etcd",
    "sql": "DuckDB",
    "skipping": "tauraft without `key_file`",
}


def main() -> None:
    parser = argparse.ArgumentParser(
        "python -m benchmarks.features",
        description=benchmarks.features.__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--only", nargs="+", choices=_PEERS, default=list(_PEERS), help="measure only these groups")
    parser.add_argument("--runs", type=int, default=3, help="how often each figure is measured")
    parser.add_argument("--scale", type=float, default=1, help="the factor for all sizes")
    chosen = parser.parse_args()
    if chosen.runs < 1 or not chosen.scale > 0:
        parser.error(f"--runs and --scale must be positive, got {chosen.runs} and {chosen.scale:g}")
    missing = [program for program in ("redis-server", "etcd", "etcdctl") if shutil.which(program) is None]
    missing += [library for library in ("redis", "dramatiq", "aetcd") if find_spec(library) is None]
    if missing:
        raise SystemExit(f"install {', '.join(missing)} first; --help says how")
    print("| Feature | tauraft, µs | Peer | Peer, µs | Ratio |\n|---|--:|---|--:|--:|")
    for group in chosen.only:
        turns = [
            [_measure(group, side, chosen.scale) for side in ("of_tauraft", "of_peer")] for _ in range(chosen.runs)
        ]
        for row in turns[0][0]:
            ours, theirs = (1e6 * median(turn[side][row] for turn in turns) for side in (0, 1))
            print(f"| {row} | {ours:,.0f} | {_PEERS[group]} | {theirs:,.0f} | {ours / theirs:.1f} |", flush=True)


def _measure(group: str, side: str, scale: float) -> dict[str, float]:
    with (
        tempfile.TemporaryDirectory(prefix="features-") as directory,
        ProcessPoolExecutor(1, get_context("spawn")) as pool,
    ):
        return pool.submit(run_side, group, side, scale, directory).result()


if __name__ == "__main__":
    main()
