"""Measures how long many simulated hosts (``tests/hosts``) take to form one cluster. It needs root.

    python -m benchmarks.forming [--hosts 20] [--discovery lan dns rendezvous peers] [--gap 0] [--late]

Each discovery method is measured separately. The hosts share a cluster key, and start in random order, ``--gap``
seconds apart. With ``--late``, the first host has no network until 8 seconds after the last host has started.

The exit code is 1 if the hosts do not all become members of the same cluster.
"""

from __future__ import annotations

import argparse
import random
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import Any

from tests.hosts.network import Hosts
from tests.polling import wait_until

KEY = "5c" * 32
LATE_S = 8.0
OPTIONS: dict[str, dict[str, Any]] = {
    "lan": {"discovery": ["lan"]},
    "dns": {"discovery": ["dns:app.internal:4001"]},
    "rendezvous": {"discovery": ["rendezvous:host1:4001"]},
    "peers": {"peers": ["host1:4001", "host2:4001", "host3:4001"]},
}


def form(directory: Path, count: int, discovery: str, gap_s: float, *, has_late: bool) -> tuple[float, str]:
    """Form a cluster. Return the seconds that this took after the last host started, and a summary of the roles.

    Raises ``AssertionError`` if the hosts do not all join the same cluster.
    """
    hosts = Hosts(directory, count)
    try:
        hosts.switch_on()
        order = random.sample(hosts.hosts, count)
        if has_late:
            hosts.plug_out(order[0])
        workers = []
        for host in order:
            host.environment["TAURAFT_ENCRYPTION_KEY"] = KEY
            data = str(host.directory / "data")
            workers.append(host.begin(preset="regional", listen=["0.0.0.0:4001"], data_dir=data, **OPTIONS[discovery]))
            time.sleep(gap_s)
        began_s = time.monotonic()
        if has_late:
            time.sleep(LATE_S)
            hosts.plug_in(order[0])
        for worker in workers:
            worker.answer(120)
        wait_until(lambda: len(workers[0].ask("cluster.members()")) == count, "all are members", timeout_s=120)
        took_s = time.monotonic() - began_s
        clusters = {worker.ask("cluster.status().cluster_id") for worker in workers}
        assert len(clusters) == 1, clusters
        roles = Counter(workers[0].ask("[member.role for member in cluster.members()]"))
        return took_s, ", ".join(f"{number} {role}s" for role, number in sorted(roles.items()))
    finally:
        hosts.end()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--hosts", type=int, default=20)
    parser.add_argument("--discovery", nargs="+", default=list(OPTIONS), choices=list(OPTIONS))
    parser.add_argument("--gap", type=float, default=0.0)
    parser.add_argument("--late", action="store_true")
    options = parser.parse_args()
    for discovery in options.discovery:
        with tempfile.TemporaryDirectory(prefix="tauraft-forming-") as directory:
            took_s, found = form(Path(directory), options.hosts, discovery, options.gap, has_late=options.late)
        print(f"{discovery}: {took_s:.1f} s; {found}", flush=True)


if __name__ == "__main__":
    main()
