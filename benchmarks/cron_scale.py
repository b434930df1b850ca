"""Checks that a cron run costs the same however many schedules are stored, and that a burst stalls nobody.

    python -m benchmarks.cron_scale [--schedules 100000] [--burst 10000] [--beside OTHER_CHECKOUT]
    python -m benchmarks.cron_scale --outage [--schedules 10000] [--spec "*/5 * * * *"]

One process is a durable single-member cluster, and runs a function that does nothing. It stores daily schedules in
several time zones, none of which falls due during the benchmark.

The cost of a run is the process's CPU time while 100 further schedules fall due and run. It is the median of several
rounds, and is measured before and after the daily schedules are stored. Then ``--burst`` schedules fall due in the same
second, while a client in another process keeps writing one key.

The exit code is 1 if a run costs more than 1.5 times as much afterwards, or if that client waits more than 0.5 s.

With ``--beside``, only the burst is measured, in turns with this checkout and with another one, such as that of 0.5.0.
The exit code is then 1 unless the median burst is at least twice as fast here, and the client waits at most 0.5 s.

With ``--outage``, ``cron_outage.py`` measures the catch-up after an outage instead. The exit code is then 1 if 60 hours
cost more than 1.3 times as much as 12, if a schedule costs more than 1.5 times as much among ``--schedules`` as among
1,000, if a log entry takes more than 0.2 s, or if another client loses its lease or waits more than 1 s for a lock.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path
from zoneinfo import ZoneInfo

import psutil

import tauraft
from benchmarks import cron_outage
from benchmarks.crowds import Neighbour, in_turns, member

FEW = 100
ROUNDS = 9
ZONES = ("Europe/Berlin", "America/New_York", "Asia/Tokyo", "Australia/Sydney")
MAX_RATIO = 1.5
MIN_SPEEDUP = 2.0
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
        due = datetime.now(UTC) + timedelta(seconds=1 + count / 200)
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

    async def burst(self, count: int) -> tuple[float, float]:
        """Return the seconds until ``count`` runs are recorded as finished, and the neighbour's worst wait in ms."""
        neighbour = await asyncio.to_thread(Neighbour)
        try:
            await self.arm(count)
            await asyncio.to_thread(neighbour.worst_ms)
            began = time.monotonic()
            await self.run(count)
            while (await self._schedules.history(f"due/{self._users[-1]}", 1))[0].finished is None:
                await asyncio.sleep(0.02)
            return time.monotonic() - began, await asyncio.to_thread(neighbour.worst_ms)
        finally:
            await asyncio.to_thread(neighbour.end)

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
        burst_s, worst_ms = await reminders.burst(burst)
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


async def measure_burst(burst: int) -> bool:
    async with member() as cluster:
        print(json.dumps(await Reminders(cluster).burst(burst)))
    return True


def burst_in(checkout: Path, burst: int) -> list[float]:
    """Run this file's burst in a process that imports tauraft from ``checkout``."""
    path = os.pathsep.join(str(checkout / folder) for folder in ("", "plugins", "primitives", "integrations"))
    command = [sys.executable, "-P", __file__, "--only-burst", "--burst", str(burst)]
    return list(json.loads(subprocess.check_output(command, cwd=checkout, env={**os.environ, "PYTHONPATH": path})))


def compare(other: Path, burst: int, rounds: int) -> bool:
    pairs = [(burst_in(Path(__file__).parents[1], burst), burst_in(other, burst)) for _ in range(rounds)]
    here, beside = (
        {"burst_s": [round(seconds, 2) for seconds, _ in runs], "worst_wait_of_others_ms": [wait for _, wait in runs]}
        for runs in zip(*pairs, strict=True)
    )
    speedup = statistics.median(beside["burst_s"]) / statistics.median(here["burst_s"])
    print(json.dumps({"here": here, "beside": beside, "speedup": round(speedup, 2)}))
    return bool(speedup >= MIN_SPEEDUP and max(here["worst_wait_of_others_ms"]) <= MAX_WAIT_MS)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--schedules", type=int, help="the default is 100,000, or 10,000 with --outage")
    parser.add_argument("--outage", action="store_true", help="measure the catch-up after an outage")
    parser.add_argument("--spec", default="*/5 * * * *", help="the schedule of the jobs, with --outage")
    parser.add_argument("--burst", type=int, default=10_000)
    parser.add_argument("--beside", type=Path, metavar="OTHER_CHECKOUT")
    parser.add_argument("--rounds", type=int, default=3, help="how many bursts each checkout gets with --beside")
    parser.add_argument("--only-burst", action="store_true", help="print only the burst's seconds and the worst wait")
    arguments = parser.parse_args()
    if arguments.outage:
        return 0 if cron_outage.compare(arguments.schedules or 10_000, arguments.spec) else 1
    if arguments.beside is not None:
        if not (arguments.beside / "tauraft" / "__init__.py").exists():
            parser.error(f"--beside needs a checkout of tauraft, but {arguments.beside} has no tauraft package")
        return 0 if compare(arguments.beside.resolve(), arguments.burst, arguments.rounds) else 1
    with tempfile.TemporaryDirectory(prefix="cron-scale-") as directory:
        os.environ["TAURAFT_STATE_DIR"] = directory
        schedules = arguments.schedules or 100_000
        work = measure_burst(arguments.burst) if arguments.only_burst else measure(schedules, arguments.burst)
        return 0 if asyncio.run(work) else 1


if __name__ == "__main__":
    sys.exit(main())
