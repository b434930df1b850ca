"""A pool of workers that share one queue. You can start any number of workers, and kill any of them.

    python worker_pool.py work           # run this in three terminals
    python worker_pool.py put one two three bad
    python worker_pool.py show

One worker at a time claims each item. A worker that is killed or too slow loses its claim, and the item is delivered
again. If the slow worker finishes later, it gets ``StaleClaim``.

An item that fails three times is dead-lettered with the reason for the failure, so it does not block other items.
"""

from __future__ import annotations

import sys
import threading

import tauraft

ATTEMPTS = 3


def jobs(cluster: tauraft.Cluster) -> tauraft.Queue:
    return cluster.queue("jobs", max_attempts=ATTEMPTS)


def do(body: bytes) -> bytes:
    """Convert the body to upper case. This stands in for real work, and fails for a body that starts with "bad"."""
    if body.startswith(b"bad"):
        raise ValueError(f"{body.decode()} cannot be shouted")
    return body.upper()


def work(cluster: tauraft.Cluster, stop: threading.Event) -> None:
    """Process items until ``stop`` is set. Workers can be threads of one process, or processes on many machines."""
    while not stop.is_set():
        try:
            work_on_one(cluster)
        except tauraft.QueueEmpty:
            continue
        except (ValueError, tauraft.StaleClaim) as error:  # the item is bad, or the claim has expired
            print(error, file=sys.stderr)
        except tauraft.Unavailable as error:  # there is no quorum; retry until enough nodes are back
            print(error, file=sys.stderr)


def work_on_one(cluster: tauraft.Cluster) -> None:
    # The item is acknowledged when the block exits. If the block raises, the attempt fails with that error as its
    # reason.
    with jobs(cluster).claim(visibility=30, timeout=0.5) as claim:
        result = do(claim.body)
        # The key is the item's id, so the write is idempotent: a second delivery stores the same result again.
        cluster.kv.put(f"results/{claim.id}", result)


def put(cluster: tauraft.Cluster, *bodies: str) -> list[str]:
    return [item.id for item in jobs(cluster).put_many(bodies)]


def results(cluster: tauraft.Cluster) -> dict[str, bytes]:
    return {entry.key.removeprefix("results/"): entry.value for entry in cluster.kv.items("results/")}


def main() -> None:
    command, *arguments = sys.argv[1:] or ["show"]
    with tauraft.Cluster("/raft/worker-pool") as cluster:
        if command == "work":
            work(cluster, threading.Event())
        elif command == "put":
            print("\n".join(put(cluster, *arguments)))
        else:
            for id, result in results(cluster).items():
                print(id, result.decode())
            for item in jobs(cluster).dead():
                print(item.id, "dead:", item.reason, item.history)


if __name__ == "__main__":
    main()
