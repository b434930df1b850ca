"""Measures how cron catches up after an outage, for ``python -m benchmarks.cron_scale --outage``.

Each measurement runs in its own process, with a durable single-member cluster. Its wall clock stands still while the
schedules are stored, and then jumps over the outage. The cost is the process's CPU time from the jump until every
schedule has run once. Meanwhile a client in another process holds a lease with a TTL of 2 s, and keeps taking a lock.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import resource
import select
import subprocess
import sys
import tempfile
import time
from typing import Any, Final
from unittest.mock import patch

import tauraft
from benchmarks.crowds import NAMESPACE, in_turns, member
from tauraft.engine.engine import SystemClock
from tauraft.server.state_machine import Machine

HOUR_NS: Final = 3_600 * 10**9
MAX_RATIO_OF_GAPS: Final = 1.3
MAX_RATIO_OF_SIZES: Final = 1.5
MAX_ENTRY_S: Final = 0.2
MAX_LOCK_WAIT_S: Final = 1.0


class WallClock:
    """Shows ten seconds past the hour, until it jumps and begins to run."""

    def __init__(self) -> None:
        self._start_ns = time.time_ns() // HOUR_NS * HOUR_NS + 10**10
        self._offset_ns: int | None = None

    def __call__(self) -> int:
        return self._start_ns if self._offset_ns is None else time.time_ns() + self._offset_ns

    def jump(self, hours: int) -> None:
        self._offset_ns = self._start_ns + hours * HOUR_NS - time.time_ns()


async def measure(count: int, hours: int, spec: str) -> dict[str, Any]:
    clock, ran, entries_s, apply = WallClock(), set[str](), [0.0], Machine.apply

    def timed_apply(*arguments: Any, **options: Any) -> Any:
        began_s = time.thread_time()
        try:
            return apply(*arguments, **options)
        finally:
            entries_s.append(time.thread_time() - began_s)

    async def sync(tick: tauraft.AsyncTick) -> None:
        ran.add(tick.job)

    with patch.object(SystemClock, "wall_ns", clock), patch.object(Machine, "apply", timed_apply):
        async with member() as cluster:
            cluster.cron(None, name="sync")(sync)
            await in_turns(lambda number: cluster.schedules.put(f"customer/{number}", spec, function="sync"), count)
            command = [sys.executable, "-m", __spec__.name, "neighbour"]
            neighbour = await asyncio.create_subprocess_exec(*command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            assert neighbour.stdout is not None
            await neighbour.stdout.readline()
            del entries_s[1:]
            began_s = time.process_time()
            clock.jump(hours)
            while len(ran) < count:
                await asyncio.sleep(0.02)
            cpu_s, longest_s = time.process_time() - began_s, max(entries_s)
            lock_wait_s, has_lease = json.loads((await neighbour.communicate(b"\n"))[0])
    return {
        "schedules": count,
        "hours": hours,
        "cpu_s": round(cpu_s, 2),
        "cpu_ms_per_schedule": round(cpu_s * 1e3 / count, 2),
        "longest_entry_cpu_s": round(longest_s, 3),
        "worst_lock_wait_s": round(lock_wait_s, 3),
        "lease_was_kept": has_lease,
        "peak_resident_mib": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss // 1_024,
    }


def be_neighbour() -> None:
    with tauraft.Client(NAMESPACE, timeout=60) as client:
        client.kv.put("leased", b"", attach=client.lease(2))
        print(flush=True)
        worst_s = 0.0
        while not select.select([sys.stdin], [], [], 0.05)[0]:
            began_s = time.monotonic()
            with client.lock("neighbour"):
                worst_s = max(worst_s, time.monotonic() - began_s)
        print(json.dumps([worst_s, client.kv.get("leased") is not None]))


def in_own_process(count: int, hours: int, spec: str) -> dict[str, Any]:
    with tempfile.TemporaryDirectory(prefix="cron-outage-") as directory:
        command = [sys.executable, "-m", __spec__.name, str(count), str(hours), spec]
        line = subprocess.check_output(command, env={**os.environ, "TAURAFT_STATE_DIR": directory}, text=True)
    print(line, end="", flush=True)
    return dict(json.loads(line))


def compare(count: int, spec: str) -> bool:
    """Measure 1,000 schedules after 12 and 60 hours, and ``count`` after 60. Return whether all targets are met."""
    short, long, large = runs = [in_own_process(*sizes, spec) for sizes in ((1_000, 12), (1_000, 60), (count, 60))]
    of_gaps, of_sizes = long["cpu_s"] / short["cpu_s"], large["cpu_ms_per_schedule"] / long["cpu_ms_per_schedule"]
    print(json.dumps({"ratio_of_gaps": round(of_gaps, 2), "ratio_of_sizes": round(of_sizes, 2)}))
    is_responsive = all(
        run["longest_entry_cpu_s"] <= MAX_ENTRY_S
        and run["worst_lock_wait_s"] <= MAX_LOCK_WAIT_S
        and run["lease_was_kept"]
        for run in runs
    )
    return bool(is_responsive and of_gaps <= MAX_RATIO_OF_GAPS and of_sizes <= MAX_RATIO_OF_SIZES)


if __name__ == "__main__":
    if sys.argv[1] == "neighbour":
        be_neighbour()
    else:
        logging.getLogger("tauraft").addHandler(logging.NullHandler())  # each schedule logs its skipped runs
        print(json.dumps(asyncio.run(measure(int(sys.argv[1]), int(sys.argv[2]), sys.argv[3]))))
