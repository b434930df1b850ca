"""Parses the command line, runs the workloads on each system in turn, and prints the medians as a Markdown table."""

from __future__ import annotations

import argparse
import asyncio
import os
import shutil
import statistics
import sys
import tempfile
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from unittest.mock import patch

import benchmarks.versus_etcd
from benchmarks.versus_etcd.large import measure_large
from benchmarks.versus_etcd.of_tauraft import TauraftServers
from benchmarks.versus_etcd.over_http import measure_http
from benchmarks.versus_etcd.servers import Servers
from benchmarks.versus_etcd.small import measure_small

Workloads = Callable[[Servers], Awaitable[dict[str, float]]]


def main() -> None:
    parser = argparse.ArgumentParser(
        "python -m benchmarks.versus_etcd",
        description=benchmarks.versus_etcd.__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("state", choices=["small", "large", "http"], help="which table to measure")
    parser.add_argument("--only", choices=["tauraft", "etcd"], help="measure only this system")
    parser.add_argument("--runs", type=int, help="runs per system; by default 3 for small, 1 for large and 9 for http")
    parser.add_argument("--seconds", type=float, default=3.0, help="small, http: the duration of each workload")
    parser.add_argument("--puts", type=int, default=100_000, help="small: the number of puts before the restart")
    parser.add_argument("--keys", type=int, default=1_000_000, help="large: the number of keys")
    chosen = parser.parse_args()
    workloads: Workloads = partial(measure_large, keys=chosen.keys)
    if chosen.state == "small":
        workloads = partial(measure_small, seconds=chosen.seconds, puts=chosen.puts)
    elif chosen.state == "http":
        workloads = partial(measure_http, seconds=chosen.seconds)
    systems: list[type[Servers]] = [] if chosen.only == "etcd" else [TauraftServers]
    if chosen.only != "tauraft":
        systems += _etcd(chosen.state)
    runs = chosen.runs or {"small": 3, "large": 1, "http": 9}[chosen.state]
    print(_table(asyncio.run(_measure(systems, workloads, runs))))


def _etcd(state: str) -> list[type[Servers]]:
    if shutil.which("etcd") is None:
        raise SystemExit("etcd is not on the PATH; install it (`apt install etcd-server`), or pass --only tauraft")
    if find_spec("aetcd") is None:
        raise SystemExit("etcd's client library is missing; run `uv pip install --group etcd`, or pass --only tauraft")
    from benchmarks.versus_etcd.of_etcd import EtcdServers, EtcdServersWithSnapshot

    return [EtcdServers, EtcdServersWithSnapshot] if state == "large" else [EtcdServers]


async def _measure(
    systems: Sequence[type[Servers]], workloads: Workloads, runs: int
) -> dict[str, list[dict[str, float]]]:
    """Run the systems alternately, so that a change in the machine's load affects both."""
    results: dict[str, list[dict[str, float]]] = {system.name: [] for system in systems}
    for run in range(1, runs + 1):
        for system in systems:
            print(f"{system.name}, run {run} of {runs}", file=sys.stderr)
            with (
                tempfile.TemporaryDirectory() as directory,
                system(Path(directory)) as servers,
                patch.dict(os.environ, servers.environment()),
            ):
                results[system.name].append(await workloads(servers))
            print(_table({system.name: results[system.name][-1:]}), file=sys.stderr)  # in case a later run fails
    return results


def _table(results: Mapping[str, Sequence[Mapping[str, float]]]) -> str:
    lines = [f"| | {' | '.join(results)} |", "|---" * (len(results) + 1) + "|"]
    for row in next(iter(results.values()))[0]:
        medians = [statistics.median(run[row] for run in runs) for runs in results.values()]
        cells = [f"{median:.1f}" if 0 < median < 20 else f"{median:,.0f}" for median in medians]
        lines.append(f"| {row} | {' | '.join(cells)} |")
    return "\n".join(lines)


if __name__ == "__main__":
    main()
