"""Keeps a process busy with keys, a queue, a lock and a cron job, and records in files what it was told.

The previous release runs this module too, so it uses only the public API.
"""

import threading
import time
from contextlib import suppress
from itertools import count
from pathlib import Path
from uuid import uuid4

import tauraft


def note(directory, kind, text):
    with Path(directory, kind).open("a") as file:
        file.write(f"{text}\n")


def notes(directory, kind):
    path = Path(directory, kind)
    return path.read_text().splitlines() if path.exists() else []


def run(cluster, directory):
    """Start the work, which goes on until the cluster object closes, or the file ``stop`` appears."""
    names = (f"{process}/{number}" for process in [uuid4().hex] for number in count())
    queue = cluster.queue("work", max_attempts=100)

    def write():
        name = next(names)
        cluster.kv.put(f"load/{name}", name, ttl=3600)
        note(directory, "written", name)
        queue.put(name, id=name)
        note(directory, "queued", name)

    def consume():
        with queue.claim(timeout=1) as item:
            note(directory, "done", item.id)

    def hold():
        try:
            with cluster.lock("only").acquire(timeout=1) as held:
                note(directory, "holds", held.token)
                time.sleep(0.005)
                note(directory, "holds", held.token)
        except tauraft.LockLost as error:
            if "was closed or has stopped" not in str(error):  # the test may stop the process during the block
                raise

    def repeat(step):
        with suppress(tauraft.Shutdown):
            while step is consume or not Path(directory, "stop").exists():
                with suppress(tauraft.Unavailable, tauraft.WaitTimeout, tauraft.QueueEmpty, tauraft.NotHolder):
                    step()
                time.sleep(0.005)

    @cluster.cron("@every 1s", name="tick", misfire="all", overlap="allow", grace=600)
    def tick(tick):
        note(directory, "ticks", int(tick.scheduled_at.timestamp()))

    for step in (write, consume, hold):
        threading.Thread(target=repeat, args=(step,), daemon=True).start()
