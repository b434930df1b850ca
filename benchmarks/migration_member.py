"""The code that runs inside the members of ``benchmarks.migration``: two versions of a plugin, and a probe."""

from __future__ import annotations

import gc
import resource
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any
from uuid import UUID

import tauraft
from tauraft.fsm import FSM, Command, Context, Index, Query, QueryContext, Table, answers, applies, migrates

NAME = "bench.jobs"
USERS = 1_000
FIRST_DAY = datetime(2026, 1, 1, tzinfo=UTC)
PROBE_INTERVAL_S = 0.05


@dataclass(frozen=True)
class Job:
    owner: str
    gpus: int
    at: datetime


@dataclass(frozen=True)
class Job2:
    team: str
    user: str
    gpus: int
    at: datetime


def key_of(number: int) -> UUID:
    return UUID(int=number * 0x9E3779B97F4A7C15F39CC0605CEDC835 % 2**128)


def new_job(number: int) -> Job2:
    return Job2(f"team{number % 10}", f"user{number % USERS}", number % 8, FIRST_DAY + timedelta(seconds=number))


@dataclass(frozen=True)
class Fill(Command[None], fsm=NAME):
    first: int
    end: int


@dataclass(frozen=True)
class IsCorrect(Query[bool], fsm=NAME):
    """Asks whether the table and the index have ``rows`` rows, and exactly the expected ones for ``user``."""

    user: int
    rows: int


class Jobs(FSM, name=NAME):
    jobs: Table[UUID, Job]

    @applies(Fill)
    def fill(self, command: Fill, context: Context) -> None:
        for number in range(command.first, command.end):
            job = new_job(number)
            self.jobs[key_of(number)] = Job(f"{job.team}/{job.user}", job.gpus, job.at)


class Jobs2(FSM, name=NAME, version=2):
    jobs: Table[UUID, Job2]
    by_user: Index[str, UUID, Job2] = Index("jobs", lambda job: job.user)

    @migrates(Jobs, "jobs")
    def split_owner(self, key: UUID, job: Job, context: QueryContext) -> tuple[UUID, Job2]:
        team, user = job.owner.split("/")
        return key, Job2(team, user, job.gpus, job.at)

    @answers(IsCorrect)
    def is_correct(self, query: IsCorrect, context: QueryContext) -> bool:
        expected = sorted((key_of(number), new_job(number)) for number in range(query.user, query.rows, USERS))
        found = list(self.by_user.find(f"user{query.user}"))
        return found == expected and len(self.jobs) == len(self.by_user) == query.rows


@dataclass(frozen=True)
class Add(Command[None], fsm="bench.twins"):
    is_indexed: bool
    first: int
    end: int


class Twins(FSM, name="bench.twins"):
    """Has two tables that differ only in an index."""

    plain: Table[UUID, Job2]
    indexed: Table[UUID, Job2]
    by_user: Index[str, UUID, Job2] = Index("indexed", lambda job: job.user)

    @applies(Add)
    def add(self, command: Add, context: Context) -> None:
        table = self.indexed if command.is_indexed else self.plain
        for number in range(command.first, command.end):
            table[key_of(number)] = new_job(number)


class Probe:
    """Records how long this process's node does not respond, and how long its garbage collections take.

    A stale read needs only the engine thread of this process. If it is slow although the process has used little CPU
    time meanwhile, the machine was busy with something else.
    """

    def __init__(self, cluster: tauraft.Cluster) -> None:
        self._cluster = cluster
        self._stalls: list[tuple[float, float, float]] = []  # start, end and CPU seconds
        self._collections: list[tuple[float, float, float]] = []
        self._collecting = (0.0, 0.0)
        gc.callbacks.append(self._note_collection)
        threading.Thread(target=self._read, daemon=True).start()

    def report(self) -> dict[str, Any]:
        peak_mb = round(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024)
        return {"stalls": list(self._stalls), "collections": list(self._collections), "peak_mb": peak_mb}

    def _note_collection(self, phase: str, details: dict[str, int]) -> None:
        if phase == "start":
            self._collecting = time.monotonic(), time.thread_time()
        elif details["generation"] > 0:
            self._collections.append((self._collecting[0], time.monotonic(), time.thread_time() - self._collecting[1]))

    def _read(self) -> None:
        while True:
            began_s, cpu_s = time.monotonic(), time.process_time()
            time.sleep(PROBE_INTERVAL_S)
            with suppress(tauraft.TauraftError):
                self._cluster.kv.get("probe", consistency="stale", timeout=60)
            self._stalls.append((began_s, time.monotonic(), time.process_time() - cpu_s))


def check_rows(cluster: tauraft.Cluster, rows: int) -> bool:
    """Return whether this member's own table and index have every row, and nothing else."""
    return all(cluster.query(IsCorrect(user, rows), consistency="stale") for user in range(USERS))
