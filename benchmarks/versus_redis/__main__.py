"""Parses the command line, measures the systems in turns, and prints the medians as Markdown tables."""

from __future__ import annotations

import argparse
import shutil
import statistics
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterable, Mapping
from contextlib import ExitStack
from importlib.util import find_spec
from itertools import product
from pathlib import Path

import benchmarks.versus_redis
from benchmarks.versus_redis.systems import System, redis_systems, tauraft_systems

# The replies of all runs, by workload, setting and system.
Results = Mapping[tuple[str, str, str], list[dict[str, float]]]

_WORKLOADS = {"lock": "Lock and unlock", "queue": "Put, claim and ack"}
_NO_BUSY_THREAD = "No busy thread"
# tauraft's default switch interval is 0.5 ms, and Python's is 5 ms.
_SETTINGS = {
    _NO_BUSY_THREAD: {"is_busy": False, "switch_interval_s": 0.0005},
    "Busy thread, 0.5 ms": {"is_busy": True, "switch_interval_s": 0.0005},
    "Busy thread, 5 ms": {"is_busy": True, "switch_interval_s": 0.005},
}


def main() -> None:
    parser = argparse.ArgumentParser(
        "python -m benchmarks.versus_redis",
        description=benchmarks.versus_redis.__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--only", choices=["tauraft", "redis"], help="measure only this system")
    parser.add_argument("--runs", type=int, default=7, help="how often each figure is measured")
    parser.add_argument("--seconds", type=float, default=0.6, help="the duration of each measurement")
    chosen = parser.parse_args()
    if chosen.runs < 1 or not chosen.seconds > 0:
        parser.error(f"--runs and --seconds must be positive, got {chosen.runs} and {chosen.seconds:g}")
    if chosen.only != "tauraft":
        _require_redis()
    with tempfile.TemporaryDirectory(prefix="versus-redis-") as directory, ExitStack() as stack:
        systems: dict[str, System] = {}
        if chosen.only != "redis":
            systems |= stack.enter_context(tauraft_systems(Path(directory)))
        if chosen.only != "tauraft":
            systems |= stack.enter_context(redis_systems(Path(directory)))
        results = _measure(systems, chosen.runs, chosen.seconds)
    print("\n\n".join(_table(results, workload, systems) for workload in _WORKLOADS))


def _require_redis() -> None:
    if shutil.which("redis-server") is None:
        raise SystemExit("redis-server is not on the PATH; run `apt install redis-server`, or pass --only tauraft")
    for library in ("redis", "dramatiq"):
        if find_spec(library) is None:
            raise SystemExit(f"{library} is missing; run `uv pip install --group redis`, or pass --only tauraft")


def _measure(systems: Mapping[str, System], runs: int, seconds: float) -> Results:
    """Measure the systems in turns, so that a change in the machine's load affects all of them."""
    results: Results = defaultdict(list)
    for run in range(1, runs + 1):
        print(f"run {run} of {runs}", file=sys.stderr)
        for workload, setting, name in product(_WORKLOADS, _SETTINGS, systems):
            reply = systems[name](workload=workload, seconds=seconds, **_SETTINGS[setting])
            results[workload, setting, name].append(reply)
    return results


def _table(results: Results, workload: str, names: Iterable[str]) -> str:
    """Return the cycles per second in each setting, and the CPU time that a cycle costs the caller's process."""

    def median(setting: str, name: str, figure: str) -> float:
        return statistics.median(reply[figure] for reply in results[workload, setting, name])

    header = [_WORKLOADS[workload], *_SETTINGS, "CPU ms per cycle"]
    lines = [f"| {' | '.join(header)} |", "|---" * len(header) + "|"]
    for name in names:
        rates = [f"{median(setting, name, 'per_second'):,.0f}" for setting in _SETTINGS]
        lines.append(f"| {name} | {' | '.join(rates)} | {median(_NO_BUSY_THREAD, name, 'cpu_ms'):.2f} |")
    return "\n".join(lines)


if __name__ == "__main__":
    main()
