"""Tests that the single-file examples do what they describe."""

from __future__ import annotations

import importlib
import threading
import time
from contextlib import closing
from typing import Any

import pytest

import tauraft
from tauraft.testing import MemoryCluster


def example(name: str) -> Any:
    return importlib.import_module(name)


@pytest.mark.slow
def test_the_worker_pool_does_every_job_and_dead_letters_a_bad_one() -> None:
    pool = example("worker_pool")
    stop = threading.Event()
    with tauraft.Cluster("/raft/pool", storage="memory") as cluster:
        workers = [threading.Thread(target=pool.work, args=(cluster, stop)) for _ in range(3)]
        for worker in workers:
            worker.start()
        try:
            ids = pool.put(cluster, *(f"word {number}" for number in range(20)), "bad word")
            give_up = time.monotonic() + 20
            while len(pool.results(cluster)) + len(pool.jobs(cluster).dead()) < 21:
                assert time.monotonic() < give_up, "some jobs are not done"
                stop.wait(0.02)
            assert pool.results(cluster) == {id: f"WORD {number}".encode() for number, id in enumerate(ids[:-1])}
            (dead,) = pool.jobs(cluster).dead()
            assert (dead.id, dead.attempts) == (ids[-1], pool.ATTEMPTS)
            assert "cannot be shouted" in dead.history[-1]
            assert pool.jobs(cluster).len() == 0
        finally:
            stop.set()
            for worker in workers:
                worker.join()


def test_the_database_refuses_a_write_with_a_stale_fencing_token() -> None:
    fencing = example("fencing")
    with MemoryCluster() as cluster, closing(fencing.Ledger()) as ledger:
        sleeper = cluster.lock("till", ttl=1, renew=False).acquire()
        cluster.advance(2)
        assert "nothing was written" in fencing.story(sleeper, cluster, ledger)
        assert ledger.balance() == 100
