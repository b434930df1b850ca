"""Provides a state machine with its recorder, on which tests run SQL queries."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import trio

from tauraft.protocol.sql_values import unpack_rows
from tauraft.server.sql.database import Database, Question, Result
from tauraft.server.sql.history import HistoryFiles, seal_lines
from tauraft.server.sql.reach import Reach
from tauraft.server.sql.recorder import Recorder
from tauraft.storage.file_system import RealFileSystem
from tauraft_plugins.kv.fsm import KeyValue
from tauraft_plugins.locks.fsm import Locks
from tests.primitives.harness import Harness


async def inline(work: Callable[[], Any]) -> Any:
    await trio.lowlevel.checkpoint()
    return work()


class Desk:
    """A state machine and its recorder. ``ask`` runs a SQL query."""

    def __init__(self, directory: Path | None, *, replica: Harness | None = None, max_bytes: int = 1 << 20) -> None:
        self.replica = replica or Harness(KeyValue, Locks)
        self.directory = directory
        self.max_bytes = max_bytes
        self.recorder = self.make()
        self.horizon = (
            self.replica.machine.state.revision
        )  # the harness has activated its plugins before anything is recorded

    def make(self) -> Recorder:
        if self.directory is None:
            return Recorder(self.replica.machine, inline, open_database=Database)
        files = HistoryFiles(
            str(self.directory), b"c", files=RealFileSystem(), max_bytes=self.max_bytes, seal=seal_lines
        )
        return Recorder(self.replica.machine, inline, files, directory=str(self.directory), open_database=Database)

    def restart(self) -> None:
        self.recorder.close()
        self.recorder = self.make()
        trio.run(self.recorder.open)

    def ask(self, query: str, *parameters: Any, **moments: Any) -> list[tuple[Any, ...]]:
        question = Question(query, parameters, **{"horizon": self.horizon} | moments)
        return rows(trio.run(self.recorder.ask, question, 30.0))

    def reach(self) -> Reach:
        return trio.run(self.recorder.reach)

    @property
    def has_gap(self) -> bool:
        return self.reach().start > self.horizon


def rows(told: Result) -> list[tuple[Any, ...]]:
    return [row for chunk in told.chunks for row in unpack_rows(chunk)]


@contextmanager
def desk_at(directory: Path | None, **options: Any) -> Iterator[Desk]:
    desk = Desk(directory, **options)
    trio.run(desk.recorder.open)
    try:
        yield desk
    finally:
        desk.recorder.close()
