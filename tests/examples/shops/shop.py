"""The code that the shop applications share: a cron job, a counter under a lock, and a queue worker.

Each event is appended to a file in the working directory. `tests/examples/minutes.py` checks these files.
"""

from __future__ import annotations

import os
import threading
import time

import tauraft

cluster = tauraft.Cluster("/raft/shop")


def note(file: str, *words: object) -> None:
    """Append a line to ``file`` with a single write, so that the lines of several processes do not interleave."""
    line = " ".join(map(str, [*words, os.getpid(), round(time.time(), 3)])) + "\n"
    with open(file, "ab", buffering=0) as opened:
        opened.write(line.encode())


@cluster.cron("@every 1s", name="report", run_on="any")
def report(tick: tauraft.Tick) -> None:
    at = tick.scheduled_at.timestamp()
    note("runs", "begun", at, tick.token)
    time.sleep(0.1)
    note("runs", "ended", at, tick.token)


def order(number: str) -> str:
    """Count an order under the lock, enqueue its parcel, and return the lock's token."""
    with cluster.lock("orders") as hold:
        entry = cluster.kv.get("orders")
        count = 1 if entry is None else int(entry.value) + 1
        note("orders", hold.token, count)
        cluster.fenced(hold.token).put("orders", str(count))
    cluster.queue("parcels").put(number, id=number)
    return str(hold.token)


def ship() -> None:
    while True:
        try:
            with cluster.queue("parcels").claim(timeout=None) as claim:
                note("parcels", claim.id, claim.token)
        except tauraft.Shutdown:
            return
        except tauraft.TauraftError as error:
            note("troubles", repr(error))
            time.sleep(0.5)


def begin() -> None:
    cluster.start()
    threading.Thread(target=ship, daemon=True).start()
    note("workers")
