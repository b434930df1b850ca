"""A script with cron jobs, whose main thread is the manual's queue worker."""

import logging
from contextlib import closing

from records import NEVER, database, work, work_in_child

import tauraft

cluster = tauraft.Cluster("/raft/shop", signals=True)


@cluster.cron(NEVER, name="thread", run_now=True)
def in_thread(tick: tauraft.Tick) -> None:
    work(tick.job)


@cluster.cron(NEVER, name="spawned", run_now=True, process="spawn")
def spawned(tick: tauraft.Tick) -> None:
    work_in_child(tick.job)


if __name__ == "__main__":
    database.open()
    with closing(database), cluster:
        while True:
            try:
                with cluster.queue("mail").claim(visibility=15, timeout=None) as job:
                    work(job.body.decode())
            except Exception:
                logging.exception("the item will be retried")
