"""Measures SQL and time travel on a long history, and shows which queries need too much memory.

    python -m benchmarks.long_history [--changes 1000000] [--memory-mib 256] [--data-dir FOLDER]

A durable single-member cluster writes keys of 40 bytes with values of 100 bytes, in batches of 1,000, and deletes each
batch again. Every key is different, which is the worst case for ``as_of``. A counter changes once, at the end. Each query
then runs once, and prints its time and its result or error. With ``--data-dir``, a later run reuses the history.
"""

from __future__ import annotations

import argparse
import json
import os
import tempfile
import time
from pathlib import Path
from random import Random
from typing import Any, Final

import tauraft

BATCH_KEYS: Final = 1_000
BATCHES_A_SNAPSHOT: Final = 20


def write_history(cluster: tauraft.Cluster, changes: int) -> None:
    """Make the changes, and store the revision after each batch of puts under the key "revisions"."""
    random, revisions = Random(0), []
    cluster.counter("orders").add(7)
    for turn in range(changes // (2 * BATCH_KEYS)):
        with cluster.kv.batch() as batch:
            for _ in range(BATCH_KEYS - 1):
                batch.put(f"session/{random.randbytes(16).hex()}", random.randbytes(50).hex())
        revisions.append(cluster.kv.put(f"session/{turn}", ""))
        cluster.kv.delete(prefix="session/")
        if turn % BATCHES_A_SNAPSHOT == 0:
            cluster.snapshot()  # this waits for the history, which would otherwise fall behind and get a gap
    cluster.counter("orders").add(1)
    cluster.kv.put("revisions", json.dumps(revisions))


def measure(name: str, view: Any, query: str) -> None:
    began_s = time.monotonic()
    try:
        result = view.sql(query).rows
    except (tauraft.Refused, tauraft.Unavailable) as error:
        result = repr(error)
    print(json.dumps({"query": name, "seconds": round(time.monotonic() - began_s, 2), "result": result}), flush=True)


def measure_queries(cluster: tauraft.Cluster) -> None:
    revisions = json.loads(cluster.get("revisions") or b"")
    oldest = cluster.as_of(revision=revisions[0])
    measure("the first query", cluster, "SELECT 1")
    measure("count the changes", cluster, "SELECT count(*) FROM history WHERE view = 'tauraft_kv_kv'")
    measure("the history of one key", cluster, "SELECT count(*) FROM history WHERE key = 'session/0'")
    measure("another table at the start", oldest, "FROM counters")
    for share in (0, 0.1, 0.25, 0.5, 0.75, 1):
        batches = max(1, round(share * len(revisions)))
        past = cluster.as_of(revision=revisions[-batches])
        measure(f"all keys, {batches * BATCH_KEYS:,} keys ago", past, "SELECT count(value) FROM kv")
    measure("one key at the start", oldest, "SELECT key FROM kv WHERE key = 'session/0'")
    compared = "SELECT lag(value) OVER (PARTITION BY key ORDER BY revision) AS previous FROM history"
    measure("a window over all changes", cluster, f"SELECT count(previous) FROM ({compared})")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--changes", type=int, default=1_000_000)
    parser.add_argument("--memory-mib", type=int, default=256)
    parser.add_argument("--data-dir", type=Path)
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="history-") as directory:
        os.environ["TAURAFT_STATE_DIR"] = directory
        data = arguments.data_dir or Path(directory, "data")
        with tauraft.Cluster(
            "/raft/history", data_dir=data, expect=1, discovery=[], sql_memory_bytes=arguments.memory_mib << 20,
            timeout=60, session_ttl=60,
        ) as cluster:  # fmt: skip
            if cluster.get("revisions") is None:
                write_history(cluster, arguments.changes)
            measure_queries(cluster)
        print(json.dumps({"history_mb": sum(path.stat().st_size for path in data.rglob("history-*")) // 1_000_000}))


if __name__ == "__main__":
    main()
