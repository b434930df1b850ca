"""Measures the longest pause of an application whose embedded member holds very many locks.

    python -m benchmarks.held_locks [--locks 100000] [--ttl SECONDS]

One process runs a durable single-member cluster with Python's default garbage collector settings. It acquires the locks,
holds them through a full collection and a snapshot, and closes the cluster object. In each phase, three pauses are
measured:

- ``collection``: the processor time of the longest garbage collection, which stops every thread.
- ``application``: how late a task of the application woke up.
- ``engine``: how late a task on the engine's loop woke up, which is the delay for keepalives and other clients.

The last two are meaningful only on a quiet machine. The exit code is 1 if any pause exceeds 0.5 s.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import json
import os
import sys
import tempfile
import time
from typing import Final

import tauraft
from benchmarks.crowds import in_turns
from benchmarks.loop_beat import Beat

MAX_PAUSE_MS: Final = 500
BEAT_S: Final = 0.005


class Pauses:
    """Records the longest pauses of the current phase."""

    def __init__(self) -> None:
        self.longest_ms = 0.0  # of all phases
        self.engine = Beat()
        self._collection_s = self._application_s = self._collecting_since_s = 0.0
        self._began_s = time.monotonic()
        gc.callbacks.append(self._time_collection)

    def _time_collection(self, phase: str, info: dict[str, int]) -> None:
        if phase == "start":
            self._collecting_since_s = time.thread_time()
        else:
            self._collection_s = max(self._collection_s, time.thread_time() - self._collecting_since_s)

    async def watch_application(self) -> None:
        while True:
            due_s = time.monotonic() + BEAT_S
            await asyncio.sleep(BEAT_S)
            self._application_s = max(self._application_s, time.monotonic() - due_s)

    async def end_phase(self, name: str) -> None:
        await asyncio.sleep(10 * BEAT_S)  # let both tasks report a pause that has only just ended
        pauses_ms = {
            "collection": round(self._collection_s * 1e3),
            "application": round(self._application_s * 1e3),
            "engine": round(max(self.engine.late_ms, default=0)),
        }
        seconds = round(time.monotonic() - self._began_s, 1)
        print(json.dumps({"phase": name, "seconds": seconds, "longest_pause_ms": pauses_ms}), flush=True)
        self.longest_ms = max(self.longest_ms, *pauses_ms.values())
        self._collection_s, self._application_s, self.engine.late_ms, self._began_s = 0.0, 0.0, [], time.monotonic()


async def measure(count: int, ttl: float | None) -> float:
    """Print the pauses of each phase, and return the longest in milliseconds."""
    async with tauraft.AsyncCluster("/raft/held", force_bootstrap=True, discovery=[], timeout=60) as cluster:
        pauses = Pauses()
        watching = asyncio.create_task(pauses.watch_application())
        holds = await in_turns(lambda number: cluster.lock(f"lock/{number}", ttl=ttl).acquire(), count)
        await pauses.end_phase("acquiring")
        gc.collect()
        await cluster.snapshot()
        await pauses.end_phase("holding")
        if any(hold.remaining() <= 0 for hold in (holds[0], holds[-1])):
            raise SystemExit("the locks were lost")
    await pauses.end_phase("closing")
    watching.cancel()
    pauses.engine.close_at_exit()
    return pauses.longest_ms


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--locks", type=int, default=100_000)
    parser.add_argument("--ttl", type=float, help="give each lock this TTL, so that it is renewed")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="held-locks-") as directory:
        os.environ["TAURAFT_STATE_DIR"] = directory
        return int(asyncio.run(measure(arguments.locks, arguments.ttl)) > MAX_PAUSE_MS)


if __name__ == "__main__":
    sys.exit(main())
