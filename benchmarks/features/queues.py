"""Times the workers of a queue. Each figure is for one item."""

from __future__ import annotations

from collections.abc import Callable

from benchmarks.features.meter import Meter
from benchmarks.features.side import BODY, NAMESPACE, REDIS
from benchmarks.peer_servers import redis_server

_Work = Callable[[], object]


def of_tauraft(meter: Meter) -> None:
    import tauraft

    with tauraft.Cluster(NAMESPACE) as cluster:
        queue, batch = cluster.queue("bench"), meter.size(100)

        def fill(count: int) -> None:
            for first in range(0, count, 1_000):
                queue.put_many([BODY] * min(1_000, count - first))

        def one() -> None:
            with queue.claim():
                pass

        def each() -> None:
            for claim in queue.claim_many(batch):
                claim.ack()

        _measure(meter, batch, fill, one, each, lambda: queue.ack_many(queue.claim_many(batch)))


def of_peer(meter: Meter) -> None:
    import dramatiq
    from dramatiq.brokers.redis import RedisBroker

    with redis_server(REDIS) as port:
        broker, batch = RedisBroker(host="127.0.0.1", port=port), meter.size(100)
        broker.declare_queue("bench")
        prefetching = broker.consume("bench", prefetch=batch)

        def fill(count: int) -> None:
            for _ in range(count):
                broker.enqueue(dramatiq.Message("bench", "work", args=(BODY,), kwargs={}, options={}))

        def one() -> None:
            consumer = broker.consume("bench", prefetch=1)  # a consumer belongs to one thread, and has no connection
            consumer.ack(next(consumer))

        def each() -> None:  # Dramatiq has no call that acknowledges several messages
            for _ in range(batch):
                prefetching.ack(next(prefetching))

        _measure(meter, batch, fill, one, each, each)


def _measure(meter: Meter, batch: int, fill: Callable[[int], None], one: _Work, each: _Work, many: _Work) -> None:
    workers = meter.size(8)
    rows = {  # the work, how often a thread does it, the number of threads, and the items that it takes
        "Queue, claim and acknowledge": (one, 500, 1, 1),
        f"Queue, the same by {workers} threads": (one, 100, workers, 1),
        f"Queue, `claim_many({batch})` and `ack` of each": (each, 8, 1, batch),
        f"Queue, `claim_many({batch})` and `ack_many`": (many, 20, 1, batch),
    }
    for row, (work, times, threads, items) in rows.items():
        fill((times + 1) * threads * items)
        meter.repeat(row, work, times, threads=threads, items=items)
