"""Version 1, and version 2, which only adds an index."""

from dataclasses import dataclass

from tauraft.fsm import FSM, Index, Table

from .shared import NAME, Notes


@dataclass(frozen=True)
class WorkerV1:
    host: str
    total: int
    free: int


class PoolV1(Notes, FSM, name=NAME):
    workers: Table[str, WorkerV1]
    by_host: Index[str, str, WorkerV1] = Index("workers", lambda worker: worker.host, unique=True)


class PoolV2(PoolV1, version=2):
    by_free: Index[int, str, WorkerV1] = Index("workers", lambda worker: worker.free or None)
