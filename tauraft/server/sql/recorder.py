"""Records one replica's history and answers its SQL queries, without blocking the engine's loop.

Recording does not need DuckDB. Row changes collect in memory (``sql.backlog``) until there are enough, a snapshot is
taken, or a query arrives. A worker thread then appends them to the history (``sql.writer``). A replica without history
files begins at the first query, with the changes that it still keeps for watches.

The first query starts DuckDB in a child process (``sql.process``). DuckDB is loaded from a copy-on-write view of the
tables, and receives all later changes (``sql.mirror``). After a gap or an upgrade, or if the child exits for any reason,
the next query starts a new one. If loading DuckDB fails, the query is refused.

This module knows only this member's history. ``administration.past`` joins it with that of the others.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeVar

import trio

from tauraft.errors import Refused, TauraftError, Unavailable
from tauraft.server.sql import timers
from tauraft.server.sql.backlog import Backlog, Batch
from tauraft.server.sql.brake import Brake
from tauraft.server.sql.columns import TableShape
from tauraft.server.sql.history import HistoryFiles
from tauraft.server.sql.lines import state_blocks
from tauraft.server.sql.reach import Reach
from tauraft.server.sql.writer import HistoryWriter
from tauraft.server.state_machine import Machine
from tauraft.util.host_faults import is_transient
from tauraft.util.logs import get_logger
from tauraft.util.names import is_bundled

if TYPE_CHECKING:
    from tauraft.server.sql.database import Question, Result
    from tauraft.server.sql.mirror import AnyDatabase

REOPEN_S: Final = 5.0  # how often files that have failed are tried again, unless a query or a snapshot comes first
ROWS_A_SLICE: Final = 500  # iterating over this many rows takes about 0.5 ms
ROWS_A_LOAD: Final = 4_000
MAX_MEMORY_BYTES: Final = 64 << 20  # the size limit of a history that is kept in memory

T = TypeVar("T")
RunInWorker = Callable[[Callable[[], Any]], Awaitable[Any]]
_log = get_logger("tauraft.sql")


class Recorder:
    """Records the row changes of one replica as history, and runs SQL queries on its state and history.

    If ``files`` is None, up to ``memory_bytes`` of history are kept in memory.
    """

    def __init__(
        self,
        machine: Machine,
        run_in_worker: RunInWorker,
        files: HistoryFiles | None = None,
        *,
        directory: str | None = None,
        memory_bytes: int = MAX_MEMORY_BYTES,
        open_database: Callable[[str | None], AnyDatabase],
    ) -> None:
        self._machine, self._run = machine, run_in_worker
        self._open_database = partial(open_database, directory)
        self.has_files = files is not None
        self._budget_bytes = memory_bytes if files is None else files.max_bytes
        self.brake, self._wake = Brake(lambda: self._writer.mirror.abort_update()), trio.Event()
        self.backlog = Backlog(
            machine,
            self._budget_bytes,
            is_recording=self.has_files,
            on_due=lambda: self._wake.set(),
            on_behind=self.brake.engage,
        )
        self._writer = HistoryWriter(self.backlog.position(), files, memory_bytes)
        self._lock = trio.Lock()  # held while a worker thread uses the writer
        self._preparing = trio.Lock()  # held while a query is being prepared, during which recording goes on
        self._has_stopped = False  # whether ``run`` has ended
        self.gap_found = trio.Event()  # set when a gap may have appeared; its waiter replaces it
        self.is_copying = False  # whether other members are filling a gap at this moment, or are about to
        machine.listeners.before_replacement.append(self._expect_gap)

    @property
    def needs_replay(self) -> bool:
        """Whether some changes could not be written, so that a snapshot of the stopped replica would cause a gap."""
        return self._writer.has_failed

    def shapes(self) -> dict[str, TableShape]:
        return self.backlog.shapes()

    # Recording.

    async def open(self) -> None:
        """Open the history files, or start new ones if they are unusable. Call this before any entry is applied."""
        if self.has_files:
            async with self._lock:
                await self._open_files()

    async def run(self) -> None:
        """Write the waiting changes whenever enough have accumulated, until cancelled."""
        reopen_at = 0.0
        try:
            async with trio.open_nursery() as tasks:
                tasks.start_soon(self.brake.run)
                while True:
                    with trio.move_on_at(reopen_at if self._writer.has_failed else math.inf):
                        await self._wake.wait()
                    self._wake = trio.Event()
                    if reopens := self._writer.has_failed and trio.current_time() >= reopen_at:
                        reopen_at = trio.current_time() + REOPEN_S
                    async with self._lock:
                        await self._flush(reopens=reopens)
        finally:
            self._has_stopped = True

    async def flush(self, *, durable: bool = False) -> None:
        """Write all waiting changes to the history. With ``durable``, also sync them so that they survive a power cut."""
        if self.backlog.is_recording:
            async with self._lock:
                await self._flush()
                if durable:
                    await self._run(self._writer.sync)

    async def _flush(self, *, reopens: bool = True) -> None:
        """Write the changes up to the state that the machine has at this call."""
        backlog = self.backlog
        try:
            backlog.close_batch()
        except Exception as error:
            backlog.drop(f"it could not be written: {error!r:.200}")
        count = len(backlog.batches)
        if self._has_stopped and self._writer.mirror.database is not None:
            await self._run(self._writer.mirror.drop)  # a stop must not wait for the SQL process
        if reopens and self._writer.has_failed:
            await self._open_files()
        for _ in range(count):
            if backlog.batches:
                await self._write(backlog.batches.popleft())
        if self._writer.has_failed and reopens:
            self._wake.set()

    async def _write(self, batch: Batch) -> None:
        backlog, has_begun = self.backlog, False

        def write() -> None:
            nonlocal has_begun
            has_begun = True
            self._writer.write(batch)

        backlog.writing = batch
        try:
            if self._writer.can_skip(batch):
                has_begun = True
            else:
                await self._run(write)
        finally:
            backlog.writing = None
            if not has_begun:  # a query was cancelled while it waited for a worker
                backlog.batches.appendleft(batch)
        self.brake.note_written(is_behind=backlog.is_behind)
        if batch.gap_end is not None:
            self.gap_found.set()

    async def _open_files(self) -> None:
        await self._run(self._writer.open_files)
        if not self._writer.has_failed:
            self.backlog.written_revision = self._writer.history.stand.revision
            self.gap_found.set()

    def _expect_gap(self) -> None:
        """Prepare for a snapshot, which is about to replace the tables that describe the waiting changes."""
        if self.backlog.is_recording:
            self.backlog.close_early()
            self.is_copying = self.has_files
            self._wake.set()
            self.gap_found.set()

    def close(self) -> None:
        self._machine.listeners.before_replacement.remove(self._expect_gap)
        self.backlog.close()
        self._writer.close()

    # The history as other members see it.

    async def reach(self) -> Reach:
        if not self._budget_bytes:
            return Reach([(self._machine.state.revision, self._machine.state.revision)])
        self.backlog.start_recording()
        return await self.with_writer(HistoryWriter.reach)

    async def with_writer(self, work: Callable[[HistoryWriter], T]) -> T:
        """Write the waiting changes, and then call ``work`` in a worker thread."""
        async with self._lock:
            if self.backlog.is_recording:
                await self._flush()
            result: T = await self._run(partial(work, self._writer))
            return result

    # Queries.

    async def ask(self, question: Question, timeout_s: float, *, moves_horizon: bool = False) -> Result:
        """Run a SQL query on a state that is at least as new as the replica's state at the time of this call.

        ``moves_horizon`` says that this member's retention moves the horizon, perhaps beyond that of the question.

        Raises the errors of ``Cursor.run``, ``Unavailable`` if the DuckDB process exits or the host is short of
        resources, and ``Refused`` if the state cannot be loaded into DuckDB.
        """
        from tauraft.server.sql.database import DatabaseGone

        try:
            return await self._ask(question, timeout_s, moves_horizon)
        except DatabaseGone as gone:
            raise Unavailable(
                f"the SQL process on this node exited: {str(gone) or 'the reason is unknown'}. Nothing was changed, "
                "and the next query starts a new process",
                outcome="not-applied",
            ) from None
        except TauraftError:
            raise
        except Exception as error:
            if is_transient(error):
                raise Unavailable(
                    f"this node cannot run SQL at the moment ({error}); retry, or ask another member",
                    outcome="not-applied",
                ) from error
            _log.warning("a SQL query was refused, because this node could not prepare it: %.200r", error)
            raise Refused(
                "sql", f"this node could not prepare the query: {error!r:.200}; retry, or ask another member"
            ) from error

    async def _ask(self, question: Question, timeout_s: float, moves_horizon: bool) -> Result:
        mirror = self._writer.mirror
        async with self._preparing:
            async with self._lock:
                self._machine.runner.wake_all()  # empty tables have views too
                self.backlog.start_recording()
                views = self.shapes(), self._short_names()
                if mirror.database is not None and not (mirror.is_loaded and mirror.database.is_alive):
                    await self._run(mirror.drop)
                await self._flush()
                database = mirror.database
            if database is None:
                database, views = await self._load()
            if question.as_of is None and _needs_timers(question.query, views[1]):
                await self._load_timers(database)

            def prepare() -> tuple[Any, Reach]:
                mirror.show_views(*views)
                return database.cursor(), self._writer.reach()

            cursor, reach = await self._use(database, prepare)
        if question.horizon is None:
            question = replace(question, horizon=reach.certain_horizon)
        elif moves_horizon:
            question = replace(question, horizon=max(question.horizon, reach.dropped))
        try:
            async with trio.open_nursery() as tasks:
                tasks.start_soon(_interrupt_after, timeout_s, cursor)
                outcome = await self._run(lambda: _outcome(lambda: cursor.run(question)))
                tasks.cancel_scope.cancel()
        finally:
            cursor.close()
        if isinstance(outcome, BaseException):
            raise outcome
        told: Result = outcome
        return told

    async def _load(self) -> tuple[AnyDatabase, tuple[dict[str, TableShape], tuple[tuple[str, str], ...]]]:
        """Start DuckDB and load a copy-on-write view of the tables into it, while commands continue to be applied."""
        machine, writer = self._machine, self._writer
        database: AnyDatabase = await self._run(self._open_database)
        view = None
        try:
            async with self._lock:
                machine.must_have_rows()
                machine.runner.wake_all()
                generation, stand, view = machine.generation, self.backlog.position(), machine.tables.freeze()
                shapes, short_names = self.shapes(), self._short_names()
                tables = self.backlog.tables().items()
                editable = {shape.view: (table, shape) for name, (table, shape) in tables if not is_bundled(name)}
                await self._flush()
                await self._run(lambda: writer.mirror.attach(database, writer.history, stand))
            gathered: list[tuple[str, Any, Any]] = []
            self._must_be_at(generation)
            for rows in view.rows(ROWS_A_SLICE):
                gathered += [row for row in rows if row[0] in shapes]
                if len(gathered) >= ROWS_A_LOAD:
                    await self._use(database, partial(_load_rows, database, gathered, shapes))
                    gathered = []
                else:
                    await trio.lowlevel.checkpoint()
                self._must_be_at(generation)
            await self._use(database, partial(_load_rows, database, gathered, shapes))
            await self._use(database, lambda: writer.mirror.finish(writer.history, editable))
        except BaseException:
            database.close()  # the mirror drops it at its next use
            raise
        finally:
            if view is not None:
                view.close()
        return database, (shapes, short_names)

    async def _use(self, database: AnyDatabase, work: Callable[[], T]) -> T:
        """Call ``work`` in a worker thread, unless ``database`` has been dropped since it was loaded."""
        async with self._lock:
            if self._writer.mirror.database is not database:
                raise _replaced()
            result: T = await self._run(work)
            return result

    def _short_names(self) -> tuple[tuple[str, str], ...]:
        """Return the (name, SELECT) pairs that the active plugins declare in ``sql_views``.

        Bundled plugins come first, so that another plugin cannot take over a name such as ``kv`` or ``locks``. The view
        ``timers`` is there unless a plugin has one of that name.
        """
        bundled_first = sorted(self._machine.active_fsms(), key=lambda fsm: not is_bundled(fsm.fsm_name))
        declared = tuple(item for fsm in bundled_first for item in fsm.sql_views.items())
        return declared if timers.VIEW in dict(declared) else ((timers.VIEW, timers.SHAPE.select), *declared)

    async def _load_timers(self, database: AnyDatabase) -> None:
        machine = self._machine
        generation, describer = machine.generation, timers.TimerDescriber(machine)
        view = machine.tables.freeze([machine.tables[name] for name in timers.CLOCK_OF_TABLE])

        def load(rows: Sequence[Any], is_first: bool, is_last: bool) -> None:
            database.load_timers(describer.lines(rows), is_first, is_last)

        try:
            await self._use(database, partial(load, (), True, False))
            for rows in view.rows(ROWS_A_LOAD):
                await self._use(database, partial(load, rows, False, False))
                self._must_be_at(generation)
            await self._use(database, partial(load, (), False, True))
        finally:
            view.close()

    def _must_be_at(self, generation: int) -> None:
        if self._machine.generation != generation or self._machine.state.is_discarded:
            raise _replaced()


def _needs_timers(query: str, short_names: Sequence[tuple[str, str]]) -> bool:
    return timers.is_named_in([query, *(select for name, select in short_names if name != timers.VIEW)])


def _replaced() -> Unavailable:
    return Unavailable(
        "the replica's state was replaced while it was being loaded for SQL; retry the query", outcome="not-applied"
    )


def _load_rows(database: AnyDatabase, rows: Sequence[tuple[str, Any, Any]], shapes: dict[str, TableShape]) -> None:
    for lines in state_blocks(rows, shapes):
        database.load_rows(lines)


async def _interrupt_after(seconds: float, cursor: Any) -> None:
    try:
        await trio.sleep(min(seconds, 3_600) if math.isfinite(seconds) else 3_600)
    finally:
        cursor.interrupt()


def _outcome(work: Callable[[], Any]) -> Any:
    try:
        return work()
    except Exception as error:
        return error
