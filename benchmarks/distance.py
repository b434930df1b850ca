"""Measures how network latency between three simulated hosts (``tests/hosts``) affects writes. It needs root.

    python -m benchmarks.distance [--round-trip-ms 50] [--loss 0.001] [--seconds 20] [--snapshot-mb 500]

The leader's process writes for ``--seconds`` in each of two layouts, and the benchmark prints the latency of its puts.
In the first layout, all hosts are ``--round-trip-ms`` apart. In the second, one follower is near the leader, so the
distant follower should not slow the puts down. The benchmark also prints the number of elections, which should be 0.

With ``--snapshot-mb``, a distant host instead joins a cluster that holds that many megabytes. The benchmark prints the
transfer rate, and the latency of puts before and during the transfer.
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
import time
from pathlib import Path

from tests.cluster.harness import Worker
from tests.hosts.network import Host, Hosts
from tests.polling import wait_until

KEY = "5c" * 32
ADDRESSES = ["host1:4001", "host2:4001", "host3:4001"]


def begin(host: Host, preset: str, expect: int) -> Worker:
    host.environment["TAURAFT_ENCRYPTION_KEY"] = KEY
    directory = str(host.directory / "data")
    return host.begin(
        preset=preset, data_dir=directory, listen=["0.0.0.0:4001"], peers=ADDRESSES, expect=expect, timeout=60
    )


def puts_ms(leader: Worker, seconds: float) -> list[float]:
    leader.ask(f"kept.update(writes=Writes(cluster, 'w{time.monotonic_ns()}'))")
    time.sleep(seconds)
    took: list[float] = leader.ask("(kept['writes'].end(), [1000 * one for one in kept['writes'].took_s])[1]")
    return took


def shown(took: list[float], round_trip_ms: float) -> str:
    middle, slowest = statistics.median(took), statistics.quantiles(took, n=100)[98]
    return f"{middle:.1f} ms, {middle / round_trip_ms:.2f} round trips; p99 {slowest:.1f} ms"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--round-trip-ms", type=float, default=50.0)
    parser.add_argument("--loss", type=float, default=0.0)
    parser.add_argument("--seconds", type=float, default=20.0)
    parser.add_argument("--preset", default="regional")
    parser.add_argument("--snapshot-mb", type=int, default=0)
    options = parser.parse_args()
    delay_s = options.round_trip_ms / 2_000
    with tempfile.TemporaryDirectory(prefix="tauraft-distance-") as directory:
        hosts = Hosts(Path(directory), 3)
        try:
            hosts.switch_on()
            if options.snapshot_mb:
                snapshot(hosts, options.snapshot_mb, options.preset, delay_s)
                return
            hosts.change(delay_s=delay_s, loss=options.loss)
            workers = [begin(host, options.preset, 3) for host in hosts.hosts]
            for worker in workers:
                worker.answer()
            place = next(number for number, worker in enumerate(workers) if worker.ask("cluster.is_leader"))
            term = workers[place].ask("cluster.status().term")
            print(f"between all: {shown(puts_ms(workers[place], options.seconds), options.round_trip_ms)}")
            hosts.change(near=[place, (place + 1) % 3])
            print(f"one is near: {statistics.median(puts_ms(workers[place], options.seconds)):.1f} ms")
            print(f"elections: {workers[place].ask('cluster.status().term') - term}")
        finally:
            hosts.end()


def snapshot(hosts: Hosts, size_mb: int, preset: str, delay_s: float) -> None:
    """Fill a cluster of two nearby hosts, and measure how fast a distant third host catches up from a snapshot."""
    hosts.change(delay_s=delay_s, near=[0, 1])
    hosts.have_large_frames()
    workers = [begin(host, preset, 2) for host in hosts.hosts[:2]]
    for worker in workers:
        worker.answer()
    leader = next(worker for worker in workers if worker.ask("cluster.is_leader"))
    leader.ask(
        f"[cluster.kv.put(f'large/{{n}}', os.urandom(1_000_000)) and None for n in range({size_mb})] and None", 600
    )
    leader.ask("cluster.snapshot()", 300)
    alone = puts_ms(leader, 5)
    leader.ask("kept.update(writes=Writes(cluster, 'beside'))")
    began_s = time.monotonic()
    late = begin(hosts[2], preset, 2)
    late.answer(300)
    commit = leader.ask("cluster.status().commit_index")
    wait_until(lambda: late.ask("cluster.status().applied_index") >= commit, "it has caught up", timeout_s=300)
    took_s = time.monotonic() - began_s
    beside: list[float] = leader.ask("(kept['writes'].end(), [1000 * one for one in kept['writes'].took_s])[1]")
    print(f"{size_mb} MB in {took_s:.1f} s, {size_mb / took_s:.0f} MB/s with the start of the process")
    print(f"puts: {statistics.median(alone):.1f} ms alone, {statistics.median(beside):.1f} ms meanwhile")


if __name__ == "__main__":
    main()
