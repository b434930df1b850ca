"""Checks that a cron run costs the same however many schedules are stored, and that a burst stalls nobody.

    python -m benchmarks.cron_scale [--schedules 100000] [--burst 10000]

One process is a durable single-member cluster, and runs a function that does nothing. It stores daily schedules in
several time zones, none of which falls due during the benchmark.

The cost of a run is the process's CPU time while 100 further schedules fall due and run. It is the median of several
rounds, and is measured before and after the daily schedules are stored. Then ``--burst`` schedules fall due in the same
second, while a client in another process keeps writing one key.

The exit code is 1 if a run costs more than 1.5 times as much afterwards, or if that client waits more than 0.5 s.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import statistics
import sys
import tempfile
import time
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import psutil

import tauraft
from benchmarks.crowds import Neighbour, in_turns, member

FEW = 100
ROUNDS = 9
ZONES = ("Europe/Berlin", "America/New_York", "Asia/Tokyo", "Australia/Sydney")
MAX_RATIO = 1.5
MAX_WAIT_MS = 500.0


class Reminders:
    def __init__(self, cluster: tauraft.AsyncCluster) -> None:
        self._schedules = cluster.schedules
        self._users: list[int] = []
        cluster.cron(None, name="remind")(self._remind)

    async def _remind(self, tick: tauraft.AsyncTick) -> None:
        self._users.append(tick.args["user"])

    async def store(self, count: int) -> None:
        later = datetime.now(UTC) + timedelta(hours=12)

        async def put(user: int) -> None:
            zone = ZONES[user % len(ZONES)]
            spec = f"{user % 60} {later.astimezone(ZoneInfo(zone)).hour} * * *"
            await self._schedules.put(f"daily/{user}", spec, timezone=zone, function="remind", args={"user": user})

        await in_turns(put, count)

    async def arm(self, count: int) -> None:
        """Make ``count`` schedules fall due in the same second, and return just before that."""
        self._users.clear()
        due = datetime.now(UTC) + timedelta(seconds=1 + count / 300)
        await in_turns(
            lambda user: self._schedules.put(f"due/{user}", due, function="remind", args={"user": user}), count
        )
        if self._users:
            raise SystemExit("the machine was too busy to store the schedules before they were due")
        await asyncio.sleep(due.timestamp() - time.time() - 0.05)

    async def run(self, count: int) -> None:
        while len(self._users) < count:
            await asyncio.sleep(0.02)
        if sorted(self._users) != list(range(count)):
            raise SystemExit("some schedules ran twice")

    async def cpu_us_per_run(self) -> float:
        costs = []
        for _ in range(ROUNDS):
            await self.arm(FEW)
            began = time.process_time()
            await self.run(FEW)
            costs.append((time.process_time() - began) * 1e6 / FEW)
        return statistics.median(costs)


async def measure(schedules: int, burst: int) -> bool:
    async with member() as cluster:
        reminders = Reminders(cluster)
        few_us = await reminders.cpu_us_per_run()
        before = psutil.Process().memory_info().rss
        await reminders.store(schedules)
        size_bytes = (psutil.Process().memory_info().rss - before) / schedules
        many_us = await reminders.cpu_us_per_run()
        neighbour = await asyncio.to_thread(Neighbour)
        try:
            await reminders.arm(burst)
            await asyncio.to_thread(neighbour.worst_ms)
            began = time.monotonic()
            await reminders.run(burst)
            burst_s, worst_ms = time.monotonic() - began, await asyncio.to_thread(neighbour.worst_ms)
        finally:
            await asyncio.to_thread(neighbour.end)
        used_bytes = (await cluster.quota()).used_bytes
    figures = {
        "cpu_us_per_run": {FEW: round(few_us), schedules: round(many_us)},
        "ratio": round(many_us / few_us, 2),
        "resident_bytes_per_schedule": round(size_bytes),
        "quota_bytes_per_schedule": round(used_bytes / (schedules + burst)),
        "burst_s": round(burst_s, 1),
        "worst_wait_of_others_ms": worst_ms,
    }
    print(json.dumps(figures))
    return many_us <= MAX_RATIO * few_us and worst_ms <= MAX_WAIT_MS


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--schedules", type=int, default=100_000)
    parser.add_argument("--burst", type=int, default=10_000)
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="cron-scale-") as directory:
        os.environ["TAURAFT_STATE_DIR"] = directory
        return 0 if asyncio.run(measure(arguments.schedules, arguments.burst)) else 1


if __name__ == "__main__":
    sys.exit(main())
