"""Provides the workloads for a tauraft member that is embedded in the caller's process."""

from __future__ import annotations

from collections.abc import Callable

import tauraft


def workloads(cluster: tauraft.Cluster, body: str) -> dict[str, Callable[[], None]]:
    """Return, for each workload, a function that runs one cycle of it."""
    lock, queue = cluster.lock("bench"), cluster.queue("bench")

    def lock_cycle() -> None:
        with lock:
            pass

    def queue_cycle() -> None:
        queue.put(body)
        with queue.claim():
            pass

    return {"lock": lock_cycle, "queue": queue_cycle}
