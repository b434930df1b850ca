"""Provides the workloads for Redis, through redis-py's lock and dramatiq's broker."""

from __future__ import annotations

from collections.abc import Callable

import dramatiq
import redis
from dramatiq.brokers.redis import RedisBroker


def workloads(port: int, body: str) -> dict[str, Callable[[], None]]:
    """Return, for each workload, a function that runs one cycle of it against the server on this loopback port."""
    client = redis.Redis("127.0.0.1", port)
    lock = client.lock("bench", timeout=10)
    # The broker is used without dramatiq's worker, whose threads and prefetching have no counterpart in the other caller.
    broker = RedisBroker(client=client)
    broker.declare_queue("bench")
    consumer = broker.consume("bench", prefetch=1)

    def lock_cycle() -> None:
        with lock:
            pass

    def queue_cycle() -> None:
        broker.enqueue(dramatiq.Message("bench", "work", args=(body,), kwargs={}, options={}))
        claimed = next(consumer)
        if claimed is None:
            raise RuntimeError("dramatiq's broker did not deliver the message that was just enqueued")
        consumer.ack(claimed)

    return {"lock": lock_cycle, "queue": queue_cycle}
