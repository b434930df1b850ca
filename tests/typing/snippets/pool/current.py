"""Version 3, which changes the row type, and its handle."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import assert_type

from tauraft.fsm import FSM, Index, QueryContext, Table, TableName, migrates
from tauraft.handle import AsyncSubmitter, AsyncWatch, Frame, State

from .old import PoolV2, WorkerV1
from .shared import NAME, Notes


@dataclass(frozen=True)
class Worker:
    host: str
    total: int
    busy: int


def from_v1(old: WorkerV1) -> Worker:
    return Worker(old.host, old.total, old.total - old.free)


WORKERS = TableName(NAME, "workers", str, Worker).or_earlier(WorkerV1, from_v1)


class Pool(Notes, FSM, name=NAME, version=3):
    workers: Table[str, Worker]
    by_host: Index[str, str, Worker] = Index("workers", lambda worker: worker.host, unique=True)
    by_busy: Index[int, str, Worker] = Index("workers", lambda worker: worker.busy or None)

    @migrates(PoolV2, "workers")
    def count_busy(self, name: str, worker: WorkerV1, context: QueryContext) -> tuple[str, Worker]:
        assert_type(context.read(PoolV2).workers[name], WorkerV1)
        return name, from_v1(worker)


def watch_workers(cluster: AsyncSubmitter) -> AsyncWatch[Frame[str, Worker] | State[str, Worker]]:
    return cluster.watch(WORKERS)


def lookups(pool: Pool) -> None:
    assert_type(pool.by_host.get("a"), tuple[str, Worker] | None)
    assert_type(pool.by_busy.find(1), Iterator[tuple[str, Worker]])
    assert_type(pool.by_busy.range(1, 5), Iterator[tuple[str, Worker]])
    pool.by_host.get(1)  # type: ignore[arg-type]
    pool.by_busy.find("a")  # type: ignore[arg-type]
    pool.by_busy.range(high="a")  # type: ignore[arg-type]


def wrong_functions() -> list[Index[int, str, Worker]]:
    return [
        Index("workers", lambda worker: worker.host),  # type: ignore[arg-type, return-value]
        Index("workers", lambda worker: worker.free),  # type: ignore[attr-defined]
    ]
