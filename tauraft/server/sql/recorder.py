"""Records one replica's history and answers its SQL queries, without blocking the engine's loop.

Recording is always on, and does not need DuckDB. Row changes collect in memory until they reach ``FLUSH_CHANGES`` or
``FLUSH_BYTES``, a snapshot is taken, or a query arrives. A worker thread then appends them to the history file.

The first query starts DuckDB in a child process (``sql.process``). DuckDB is loaded from a copy-on-write view of the
tables, and receives all later changes. If the child exits for any reason, the next query starts a new one.

The engine's loop never waits for this work, so the history can have *gaps*. A gap has one of three causes:

- The worker fell ``MAX_CHANGES`` or ``MAX_BYTES`` behind, and the pending changes were dropped.
- The pending changes exceeded the size limit of the whole history, and were dropped.
- The replica installed a snapshot from the leader.

After a gap, the next query reloads DuckDB. The ``history`` view still lists the changes before the gap, but ``as_of``
cannot reconstruct a state from before it.

Upgrading or retiring a plugin also limits ``as_of``, because that plugin's older rows no longer fit its tables. The
history file marks that point with a ``RESHAPED`` line, and other plugins are not affected. There are two exceptions:

- Until the cluster reaches the compatibility level ``levels.KEEPS_OTHERS_HISTORY``, some members may be unable to read
  such a line. The recorder leaves a gap instead, which affects all plugins.
- A replica without history files keeps its history in memory. The upgrade or retirement drops all of that history.

No failure here may stop the replica (SAFETY 24), because the entry that caused it would be replayed at each start. If
writing the history fails, the node logs a warning and tries again later, leaving a gap. If loading DuckDB fails, the
query is refused. A temporary shortage of descriptors leaves no gap: the changes stay pending, and queries raise
``Unavailable`` until the files can be opened again.

See ``sql.database`` and ``sql.process`` for what queries may do, ``sql.history`` for the files, and ``sql.lines`` for
the conversion to text.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import field
from datetime import UTC, datetime
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeAlias

import trio

from tauraft.errors import Refused, TauraftError, Unavailable
from tauraft.limits import SECOND_NS
from tauraft.protocol.sql_values import from_wire
from tauraft.records import dataclass
from tauraft.server.sql import timers
from tauraft.server.sql.columns import TableShape, describe_table
from tauraft.server.sql.encoded import decoded_lines
from tauraft.server.sql.history import HistoryEnd, HistoryFiles
from tauraft.server.sql.lines import change_blocks, reshaped_by, state_blocks
from tauraft.server.state_machine import Machine, RevisionChanges, levels
from tauraft.util.host_faults import RETRY_AFTER_S, ShortageLog, is_transient
from tauraft.util.logs import get_logger
from tauraft.util.names import SYSTEM, is_bundled

if TYPE_CHECKING:
    from tauraft.server.sql.database import Database, Question, Result
    from tauraft.server.sql.process import DatabaseProcess

    AnyDatabase: TypeAlias = Database | DatabaseProcess

FLUSH_CHANGES: Final = 512  # flushing thousands would pause all replicas for tens of milliseconds at once
FLUSH_BYTES: Final = 4 << 20
MAX_CHANGES: Final = 100_000
# The limit on the size of the new rows that wait to be written. Replaced rows do not count, because they were in memory
# anyway, and because a large deletion is what people most want to look up afterwards. They are limited only by the size
# of the history.
MAX_BYTES: Final = 64 << 20
MIN_BUDGET_BYTES: Final = 32 << 20  # this many bytes of unwritten rows are kept, however little memory the node has
RESUME_NS: Final = 60 * SECOND_NS  # a lasting failure causes at most one warning and one new file per interval
ROWS_A_SLICE: Final = 500  # iterating over this many rows takes about 0.5 ms
ROWS_A_LOAD: Final = 4_000
MAX_MEMORY_BYTES: Final = 64 << 20  # the size limit of a history that is kept in memory

RunInWorker = Callable[[Callable[[], Any]], Awaitable[Any]]
_log = get_logger("tauraft.sql")


@dataclass(slots=True)
class _Segment:
    """A run of consecutive revisions' changes, with no gap between them.

    If ``start`` is set, the run follows a gap and begins a new history file. Otherwise it continues the current file.
    """

    start: HistoryEnd | None = None
    frames: list[RevisionChanges] = field(default_factory=list)
    is_reshaped: bool = False  # a plugin's rows changed in a way that the frames do not show


@dataclass(frozen=True, slots=True)
class _Batch:
    """The changes that a worker thread writes in one call.

    ``stand`` holds the revision and log index that the history reaches once these changes are written.
    """

    segments: list[_Segment]  # the worker removes each one that it writes
    stand: HistoryEnd
    shapes: dict[str, TableShape]
    short_names: tuple[tuple[str, str], ...]  # (name, SELECT) pairs; if two have the same name, the first wins
    now_ns: int
    changes: int
    new_bytes: int
    old_bytes: int
    undeclared: frozenset[str]  # the tables that this code lacks


class _Postponed(Exception):
    """Raised when a temporary shortage keeps the history files from being opened. Its text is that of the shortage."""


class Recorder:
    """Records the row changes of one replica as history, and runs SQL queries on its state and history.

    If ``files`` is None, history starts at the first query, and up to ``memory_bytes`` of it are kept in memory.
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
        self._machine = machine
        self._run = run_in_worker
        self._files = files
        # After a failure, the files are moved here from ``_files`` until they are tried again.
        self._failed_files: HistoryFiles | None = None
        self._resume_ns = 0  # the cluster time before which the failed files are not tried again
        # While the files have yet to be opened, this is the position after which the pending changes begin.
        self._open_at = None if files is None else self._stand()
        self._shortages = ShortageLog(_log, "write the history")
        self._max_history_bytes = max(MAX_BYTES, 0 if files is None else files.max_bytes)
        self._directory = directory
        self._memory_bytes = memory_bytes
        self._open_database = open_database
        self._database: AnyDatabase | None = None
        self._views: tuple[
            tuple[tuple[str, str], ...], ...
        ] = ()  # the table views and short names that the database currently has
        # The database's revision, if it was loaded while the log was being replayed and the files were ahead of it.
        self._loaded_early_at: int | None = None
        self._lock = trio.Lock()
        self._segments = [_Segment()]
        self._changes = self._new_bytes = self._old_bytes = 0  # the totals of the pending entries
        self._writing_bytes = 0  # the size of the rows that the worker is writing
        # Returns how much memory the pending rows and those being written may take together, or None if it is unknown.
        self.budget_bytes: Callable[[], int | None] = lambda: None
        log = machine.change_log
        # The byte totals after the previous entry.
        self._counted = machine.applied_bytes, log.total_bytes, log.replaced_bytes
        self._known = 0  # up to this revision, history on disk is complete
        self._generation = machine.generation
        self._wake = trio.Event()
        self._shapes: dict[str, tuple[Any, TableShape]] = {}
        self._lines_kept: list[tuple[int, int]] = []  # for a history in memory: (revision, bytes)
        self._unfinished_bytes = 0  # the size of the lines that DuckDB has staged
        self._has_stopped = False  # whether ``run`` has ended
        self.needs_replay = False  # whether a flush has failed since then, so that a snapshot would cause a gap
        self.gaps = 0
        self.is_recording = files is not None
        machine.on_changes.append(self.record)

    # These methods run on the engine's loop.

    async def open(self) -> None:
        """Open the history files, or start new ones if they are unusable. Call this before any entry is applied."""
        if self._files is None:
            return
        self._open_at = self._stand()
        async with self._lock:
            with suppress(_Postponed):
                await self._run(self._open_files)

    async def run(self) -> None:
        """Write the pending changes whenever enough have accumulated, until cancelled."""
        try:
            while True:
                await self._wake.wait()
                self._wake = trio.Event()
                await self.flush()
                if self._open_at is not None:
                    await trio.sleep(RETRY_AFTER_S)
        finally:
            self._has_stopped = True

    def record(self, frames: Sequence[RevisionChanges]) -> None:
        """Queue the row changes of one log entry for writing. The machine calls this after applying each entry."""
        machine, log = self._machine, self._machine.change_log
        applied_bytes, total_bytes, replaced_bytes = self._counted
        self._counted = machine.applied_bytes, log.total_bytes, log.replaced_bytes
        if not self.is_recording or frames[-1].revision <= self._known:
            return
        # The change log measures only the plugins' rows. For the system's rows, such as timers, the size of the entry
        # itself serves as an estimate.
        old_bytes = log.replaced_bytes - replaced_bytes
        self._new_bytes += max(machine.applied_bytes - applied_bytes, log.total_bytes - total_bytes - old_bytes)
        self._old_bytes += old_bytes
        if machine.generation != self._generation:
            self._gap(HistoryEnd(frames[0].revision - 1, machine.applied_index - 1, frames[0].wall_ns // 1_000))
        pending = self._segments[-1].frames
        for frame in frames:
            if plugin := reshaped_by(frame.changes):
                if machine.level < levels.KEEPS_OTHERS_HISTORY:
                    self._gap(HistoryEnd(frame.revision, machine.applied_index, frame.wall_ns // 1_000))
                    pending = self._segments[-1].frames
                    continue
                self._segments[-1].is_reshaped = True
                frame = frame._replace(changes=[one for one in frame.changes if not one[0].startswith(f"{plugin}/")])
            pending.append(frame)
            self._changes += len(frame.changes)
        held_bytes = self._new_bytes + self._old_bytes + self._writing_bytes
        if self._old_bytes > self._max_history_bytes:
            self._drop_pending(
                f"{self._old_bytes >> 20} MiB of rows were replaced, which is more than history can hold"
            )
        elif self._changes > MAX_CHANGES or self._new_bytes > MAX_BYTES:
            self._drop_pending("rows changed faster than they could be recorded")
        elif held_bytes > MIN_BUDGET_BYTES and held_bytes > (self.budget_bytes() or held_bytes):
            self._drop_pending("this node has too little memory for the rows that were waiting to be recorded")
        elif self._changes >= FLUSH_CHANGES or self._new_bytes + self._old_bytes >= FLUSH_BYTES:
            self._wake.set()

    def _drop_pending(self, reason: str) -> None:
        _log.warning("history has a gap before revision %d, because %s", self._machine.revision, reason)
        self._segments = []
        self._changes = self._new_bytes = self._old_bytes = 0
        self._gap(self._stand())

    def _stand(self) -> HistoryEnd:
        machine = self._machine
        return HistoryEnd(machine.revision, machine.applied_index, machine.present_ns // 1_000)

    def _gap(self, start: HistoryEnd) -> None:
        self.gaps += 1
        self._generation = self._machine.generation
        self._segments.append(_Segment(start))

    def _take(self) -> _Batch:
        """Remove all pending changes and return them as a batch.

        The caller must not ``await`` between this call and reading the machine's state, or the two would not match.
        """
        machine = self._machine
        stand = self._stand()
        if machine.generation != self._generation:
            self._gap(stand)
        totals = self._changes, self._new_bytes, self._old_bytes
        undeclared = frozenset([table.name for table in machine.tables if not table.is_declared])
        batch = _Batch(self._segments, stand, self.shapes(), self._short_names(), machine.now_ns, *totals, undeclared)
        self._segments = [_Segment()]
        self._changes = self._new_bytes = self._old_bytes = 0
        return batch

    def shapes(self) -> dict[str, TableShape]:
        """Return the SQL description of each plugin table, by table name, except for hidden and undeclared ones."""
        found: dict[str, tuple[Any, TableShape]] = {}
        for table in self._machine.tables:
            if table.owner != SYSTEM and table.is_declared and not table.is_hidden:
                known = self._shapes.get(table.name)
                if known is None or known[0] is not table:
                    shape = describe_table(table.name, table.key_codec.schema, table.row_codec.schema)
                    known = (table, shape)
                found[table.name] = known
        self._shapes = found
        return {name: shape for name, (_, shape) in found.items()}

    def _short_names(self) -> tuple[tuple[str, str], ...]:
        """Return the (name, SELECT) pairs that the active plugins declare in ``sql_views``.

        Bundled plugins come first, so that another plugin cannot take over a name such as ``kv`` or ``locks``. The view
        ``timers`` is there unless a plugin has one of that name.
        """
        bundled_first = sorted(self._machine.active_fsms(), key=lambda fsm: not is_bundled(fsm.fsm_name))
        declared = tuple(item for fsm in bundled_first for item in fsm.sql_views.items())
        return declared if timers.VIEW in dict(declared) else ((timers.VIEW, timers.SHAPE.select), *declared)

    async def flush(self, *, durable: bool = False) -> None:
        """Write all pending changes to the history. With ``durable``, also sync them so that they survive a power
        cut.
        """
        if not self.is_recording:
            return
        async with self._lock:
            await self._flush(durable=durable)

    async def _flush(self, *, durable: bool = False) -> None:
        if self._machine.revision < self._known:
            return  # the log is still being applied after a restart
        self._writing_bytes = self._new_bytes + self._old_bytes
        try:
            await self._write_in_worker(self._take(), durable=durable)
        except _Postponed:
            self.needs_replay |= self._has_stopped
            self._wake.set()
        except Exception as error:
            self._drop_pending(f"it could not be written: {error!r:.200}")
        finally:
            self._writing_bytes = 0

    async def _write_in_worker(self, batch: _Batch, *, durable: bool = False) -> None:
        try:
            await self._run(lambda: self._write(batch, durable))
        finally:
            if batch.segments:  # the write was postponed, or a query was cancelled before the worker had begun
                self._segments[:0] = batch.segments
                self._changes += batch.changes
                self._new_bytes += batch.new_bytes
                self._old_bytes += batch.old_bytes

    async def ask(self, question: Question, timeout_s: float) -> Result:
        """Run a SQL query on a state that is at least as new as the replica's state at the time of this call.

        Raises the errors of ``Cursor.run``, ``Unavailable`` if the DuckDB process exits or the host is short of
        resources, and ``Refused`` if the state cannot be loaded into DuckDB.
        """
        from tauraft.server.sql.database import DatabaseGone

        try:
            return await self._ask(question, timeout_s)
        except DatabaseGone as gone:
            raise Unavailable(
                f"the SQL process on this node exited: {str(gone) or 'the reason is unknown'}. Nothing was changed, "
                "and the next query starts a new process",
                outcome="not-applied",
            ) from None
        except TauraftError:
            raise
        except Exception as error:
            if isinstance(error, _Postponed) or is_transient(error):
                raise Unavailable(
                    f"this node cannot run SQL at the moment ({error}); retry, or ask another member",
                    outcome="not-applied",
                ) from error
            _log.warning("a SQL query was refused, because this node could not prepare it: %.200r", error)
            raise Refused(
                "sql", f"this node could not prepare the query: {error!r:.200}; retry, or ask another member"
            ) from error

    async def _ask(self, question: Question, timeout_s: float) -> Result:
        async with self._lock:
            self._machine.wake_all()  # empty tables have views too
            if self._database is not None and not self._database.is_alive:
                await self._run(self._drop_database)
            if self._database is None:
                await self._fill()
            else:
                await self._flush()
                if self._database is None:
                    await self._fill()  # the flush dropped the database because of a gap
            database = self._database
            assert database is not None
            if question.as_of is None and self._needs_timers(question.query):
                await self._load_timers(database)
            cursor = await self._run(database.cursor)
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

    async def _fill(self) -> None:
        """Start DuckDB and load a copy-on-write view of the tables into it, while commands continue to be applied."""
        if not self.is_recording:
            self.is_recording = True
            self._segments, self._generation = [_Segment()], self._machine.generation
        batch = self._take()
        generation = self._machine.generation
        view = self._machine.tables.freeze()
        editable = {shape.view: (table, shape) for name, (table, shape) in self._shapes.items() if not is_bundled(name)}
        database: AnyDatabase | None = None
        try:
            await self._write_in_worker(batch)
            directory = self._directory if self._files is not None else None
            made: AnyDatabase = await self._run(lambda: self._open_database(directory))
            database = made
            gathered: list[tuple[str, Any, Any]] = []
            self._must_be_at(generation)
            for rows in view.rows(ROWS_A_SLICE):
                gathered += [row for row in rows if row[0] in batch.shapes]
                if len(gathered) >= ROWS_A_LOAD:
                    load, gathered = gathered, []
                    await self._run(lambda load=load: _load_rows(made, load, batch))  # type: ignore[misc]
                else:
                    await trio.lowlevel.checkpoint()
                self._must_be_at(generation)
            await self._run(lambda: _load_rows(made, gathered, batch))
            await self._run(lambda: self._finish(made, batch, editable))
            self._database, database = made, None
        finally:
            view.close()
            if database is not None:
                database.close()

    def _needs_timers(self, query: str) -> bool:
        plugins_views = (select for name, select in self._short_names() if name != timers.VIEW)
        return timers.is_named_in([query, *plugins_views])

    async def _load_timers(self, database: AnyDatabase) -> None:
        machine = self._machine
        generation, describer = machine.generation, timers.TimerDescriber(machine)
        view = machine.tables.freeze([machine.tables[name] for name in timers.CLOCK_OF_TABLE])

        def load(rows: Sequence[Any], is_first: bool, is_last: bool) -> None:
            database.load_timers(describer.lines(rows), is_first, is_last)

        try:
            await self._run(partial(load, (), True, False))
            for rows in view.rows(ROWS_A_LOAD):
                await self._run(partial(load, rows, False, False))
                self._must_be_at(generation)
            await self._run(partial(load, (), False, True))
        finally:
            view.close()

    def _must_be_at(self, generation: int) -> None:
        if self._machine.generation != generation or self._machine.is_discarded:
            raise Unavailable("the replica's state was replaced while it was being loaded for SQL; retry the query")

    def close(self) -> None:
        self._machine.on_changes.remove(self.record)
        if self._database is not None:
            self._database.close()
        if self._files is not None:
            self._files.close()

    # These methods run in a worker thread, one call at a time.

    def _open_files(self) -> None:
        """Open and repair the files, unless they are open. An interrupted ``begin`` is repaired as after a crash."""
        files, start = self._files, self._open_at
        if files is not None and start is not None:
            with self._needs_descriptors(start):
                stand = files.open()
                if stand is None or (stand.index < start.index and stand.revision != start.revision):
                    # History ends before the snapshot, and the log no longer has the entries in between.
                    files.begin(start, continues=False)
                self._known = files.stand.revision
        self._open_at = None

    def _finish(self, database: AnyDatabase, batch: _Batch, editable: dict[str, tuple[Any, TableShape]]) -> None:
        if self._files is not None:
            for lines in self._files.live_lines():
                database.load_changes(lines)
            self._show_files(database)
            owners = {view: table.owner for view, (table, _) in editable.items()}
            while owners and (changes := database.next_encoded(owners)):
                database.load_decoded(decoded_lines(changes, editable))
            if owners:
                self._show_files(database)
            if self._files.stand.revision > batch.stand.revision:
                self._loaded_early_at = batch.stand.revision
        else:
            database.set_oldest(batch.stand.revision, batch.stand.at_us)
        database.add_changes(b"", batch.stand.revision, batch.stand.index)
        self._views = ()
        self._show_views(database, batch)

    def _show_views(self, database: AnyDatabase, batch: _Batch) -> None:
        views = tuple((shape.view, shape.select) for shape in batch.shapes.values())
        if self._views != (views, batch.short_names):
            self._views = views, batch.short_names
            names: dict[str, str] = {}
            problems = [
                f"{name}: another view already has this name"
                for name, select in batch.short_names
                if names.setdefault(name, select) != select
            ]
            owners = {shape.view: table.partition("/")[0] for table, shape in batch.shapes.items()}
            for problem in [*problems, *database.set_views(dict(views), names, owners)]:
                _log.warning("a plugin's SQL view was left out: %s", problem)

    def _show_files(self, database: AnyDatabase) -> None:
        assert self._files is not None
        *sealed, live = self._files.parts()
        database.set_sealed([part.path for part in sealed if part.is_sealed], sealed_up_to=live.start)
        database.set_oldest(*self._files.oldest())

    def _write(self, batch: _Batch, durable: bool) -> None:
        if self._has_stopped:
            self._drop_database()  # a stop must not wait for the SQL process
        if self._loaded_early_at not in (None, batch.stand.revision):
            self._drop_database()  # it would never get the changes that the files already have
        try:
            self._open_files()
            while batch.segments:
                self._write_segment(batch.segments[0], batch)
                del batch.segments[0]
        except _Postponed:
            self._drop_database()
            raise
        except Exception as error:
            # Some changes could not be converted to text, so both the files and DuckDB lack them.
            batch.segments.clear()
            self._drop_database()
            self._stop_files(error)
        self._known = batch.stand.revision
        self._resume_files(batch)
        with self._costs_only_sql():
            if self._database is not None:
                self._show_views(self._database, batch)
        with self._costs_only_history():
            if self._files is not None and durable:
                self._files.sync()

    def _write_segment(self, segment: _Segment, batch: _Batch) -> None:
        """Write the changes in ``segment``, which is the first one in ``batch``, to the history.

        If it is also the last one, mark the history as complete up to ``batch.stand``.
        """
        if segment.start is not None or segment.is_reshaped:
            self._drop_database()
        if segment.start is not None and self._files is not None:
            with self._needs_descriptors(self._files.stand):
                self._files.begin(segment.start, continues=False)
            segment.start = None  # the rest of the segment may be postponed
        if self._files is None and self._database is None:
            return
        known = HistoryEnd(0, 0) if self._files is None else self._files.stand
        frames = [frame for frame in segment.frames if frame.revision > known.revision]
        is_last = len(batch.segments) == 1
        if is_last and not frames and batch.stand.revision >= known.revision:  # the position must not go back
            self._write_block(b"", batch.stand)
        for lines, last in change_blocks(frames, batch.shapes, batch.undeclared):
            if last is None:
                self._write_unfinished(lines)
            elif is_last and last is frames[-1]:
                self._write_block(lines, batch.stand)
            else:
                # The log index of this block is unknown. A value that is too low is safe, because changes that are
                # replayed are skipped.
                self._write_block(lines, HistoryEnd(last.revision, known.index, last.wall_ns // 1_000))

    def _write_unfinished(self, lines: bytes) -> None:
        """Write history lines that end in the middle of a revision.

        They are ignored until ``_write_block`` has written the rest of that revision.
        """
        with self._costs_only_history():
            if self._files is not None:
                self._files.append(lines, self._files.stand)
        with self._costs_only_sql():
            if self._database is not None:
                self._database.stage_changes(lines)
                self._unfinished_bytes += len(lines)

    def _write_block(self, lines: bytes, stand: HistoryEnd) -> None:
        files = self._files
        size, self._unfinished_bytes = self._unfinished_bytes + len(lines), 0
        with self._costs_only_history():
            if files is not None and files.stand != stand:
                files.append(lines, stand)
        with self._costs_only_sql():
            if self._database is not None:
                self._database.add_changes(lines, stand.revision, stand.index)
        if files is not None and self._files is not None and files.is_full:
            with self._needs_descriptors(files.stand):
                files.begin(files.stand, continues=True)
                with self._costs_only_sql():
                    if self._database is not None:
                        self._show_files(self._database)
        with self._costs_only_sql():
            if self._files is None and self._database is not None:
                self._bound_memory(self._database, stand.revision, size)

    def _bound_memory(self, database: AnyDatabase, revision: int, size: int) -> None:
        """Discard the older half of the in-memory history if it has outgrown its memory limit."""
        self._lines_kept.append((revision, size))
        if sum(size for _, size in self._lines_kept) > self._memory_bytes:
            half = len(self._lines_kept) // 2 + 1
            database.forget_recent(self._lines_kept[half - 1][0])
            del self._lines_kept[:half]

    def _drop_database(self) -> None:
        if self._database is not None:
            self._database.close()
            self._database = None
        self._loaded_early_at = None
        self._lines_kept.clear()
        self._unfinished_bytes = 0

    def _stop_files(self, error: Exception) -> None:
        reason = f"{type(error).__name__}: {error}"[:300]
        if self._has_stopped:
            # Only the next start can tell whether there is a gap, because it may replay these changes.
            _log.warning("the latest history could not be written before the stop: %s", reason)
            self.needs_replay = True
        else:
            _log.warning("history has a gap, because it could not be written: %s", reason)
            self.gaps += 1
        if self._files is not None:
            with suppress(OSError):
                self._files.close()
            self._files, self._failed_files = None, self._files

    def _resume_files(self, batch: _Batch) -> None:
        """Continue the history on disk after a failure, with a file that is marked as following a gap."""
        if self._failed_files is None or self._has_stopped or batch.now_ns < self._resume_ns:
            return
        self._resume_ns = batch.now_ns + RESUME_NS
        self._files, self._failed_files = self._failed_files, None
        with self._costs_only_history():
            found = self._files.open()
            if found is not None and found.revision > batch.stand.revision:
                self._known = found.revision  # the log is still being applied after a restart, so nothing is missing
            else:
                self._files.begin(batch.stand, continues=False)
            self._drop_database()

    @contextmanager
    def _costs_only_history(self) -> Iterator[None]:
        """Catch any failure of the history files, log it, and continue without history on disk."""
        try:
            yield
        except Exception as error:
            self._stop_files(error)

    @contextmanager
    def _needs_descriptors(self, written: HistoryEnd) -> Iterator[None]:
        """Act like ``_costs_only_history``, but raise ``_Postponed`` after a temporary shortage.

        The next write then opens the files again, and expects them to reach the position ``written``.
        """
        try:
            yield
        except Exception as error:
            if is_transient(error):
                self._shortages.note(error)
                self._open_at = written
                raise _Postponed(str(error)) from error
            self._stop_files(error)

    @contextmanager
    def _costs_only_sql(self) -> Iterator[None]:
        """Catch any failure to update DuckDB, and drop the database so that the next query reloads it."""
        try:
            yield
        except Exception as error:
            _log.warning("the SQL database will be reloaded for the next query: %s", str(error) or type(error).__name__)
            self._drop_database()


def _load_rows(database: AnyDatabase, rows: Sequence[tuple[str, Any, Any]], batch: _Batch) -> None:
    for lines in state_blocks(rows, batch.shapes):
        database.load_rows(lines)


def as_of_from_wire(told: Any) -> int | datetime | None:
    value = from_wire(told)
    if isinstance(value, datetime):
        return value.astimezone(UTC)
    return None if value is None else int(value)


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
