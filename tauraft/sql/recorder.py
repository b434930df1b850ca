"""Records one replica's history and answers its SQL queries, without blocking the engine's loop.

Recording is always on, and cheap. The changes of each entry are kept by reference (rows are immutable) until there are
``FLUSH_CHANGES`` of them, a snapshot is taken, or a query arrives. A worker thread then converts them to lines and
appends them to the history file. This needs neither DuckDB nor a sync, because replaying the log after a crash records
the lost changes again.

The first query starts DuckDB in a child process (``sql.process``). DuckDB is loaded from a copy-on-write view of the
tables, and receives all later changes. If the child exits for any reason, the next query starts a new one.

The engine's loop never waits for this work. If the worker falls ``MAX_CHANGES`` behind, the pending changes are
dropped, which leaves a *gap* in the history. Installing a snapshot from the leader also leaves a gap. Older changes
remain in ``history``, but ``as_of`` only reaches back to the gap, and the next query reloads DuckDB.

When a plugin is upgraded or retired, its older rows no longer fit its tables. A ``RESHAPED`` line records that, and
limits ``as_of`` for that plugin alone. Earlier releases cannot read such a line, so below level 3 this is a gap for all
plugins.

If writing the history fails, the node logs a warning and continues without history on disk.

See ``sql.database`` and ``sql.process`` for what queries may do, ``sql.history`` for the files, and ``sql.columns`` for
the mapping of types.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import field
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final, TypeAlias

import trio

from tauraft.errors import Refused, Unavailable
from tauraft.fsm.shapes import view_name
from tauraft.fsm.tables import ABSENT, Change
from tauraft.logs import get_logger
from tauraft.machine import Machine, RevisionChanges, levels, weigh_value
from tauraft.names import SYSTEM
from tauraft.records import dataclass
from tauraft.sql.columns import TableShape, any_to_json, describe_table
from tauraft.sql.history import RESHAPED, HistoryEnd, HistoryFiles
from tauraft.sql.values import from_wire

if TYPE_CHECKING:
    from tauraft.sql.database import Database, Question, Result
    from tauraft.sql.process import DatabaseProcess

    AnyDatabase: TypeAlias = Database | DatabaseProcess

FLUSH_CHANGES: Final = 512  # flushing thousands would pause all replicas for tens of milliseconds at once
FLUSH_BYTES: Final = 4 << 20
# How many bytes of rows are converted to lines at a time. As text, a byte takes up to 5, and three copies exist
# briefly.
BLOCK_BYTES: Final = 1 << 20
MAX_CHANGES: Final = 100_000
MAX_BYTES: Final = 64 << 20
ROWS_A_SLICE: Final = 500  # walked in about 0.5 ms
ROWS_A_LOAD: Final = 4_000
MAX_MEMORY_BYTES: Final = 64 << 20  # for a history in memory
MANIFEST: Final = f"{SYSTEM}/manifest"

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
    """The changes that a worker thread writes in one call. Afterwards the history is complete up to ``stand``."""

    segments: Sequence[_Segment]
    stand: HistoryEnd
    shapes: dict[str, TableShape]
    short_names: tuple[tuple[str, str], ...]  # (name, SELECT) pairs; of two with the same name, the first wins
    is_light: bool  # true if all rows fit into one block, so their sizes need not be estimated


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
        self._directory = directory
        self._memory_bytes = memory_bytes
        self._open_database = open_database
        self._database: AnyDatabase | None = None
        self._views: tuple[
            tuple[tuple[str, str], ...], ...
        ] = ()  # the table views and short names that the database currently has
        self._lock = trio.Lock()
        self._segments = [_Segment()]
        self._changes = 0
        self._bytes_before = machine.applied_bytes
        self._weight_before = machine.change_log.total_bytes
        self._known = 0  # up to this revision, history on disk is complete
        self._generation = machine.generation
        self._wake = trio.Event()
        self._shapes: dict[str, tuple[Any, TableShape]] = {}
        self._lines_kept: list[tuple[int, int]] = []  # for a history in memory: (revision, bytes)
        self.gaps = 0
        self.is_recording = files is not None
        machine.on_changes.append(self.record)

    # These methods run on the engine's loop.

    async def open(self) -> None:
        """Open the history files, or start new ones if they are unusable. Call this before any entry is applied."""
        files = self._files
        if files is None:
            return
        began_at = self._stand()

        def look() -> int:
            stand = files.open()
            if stand is None or stand.index < began_at.index:
                # History ends before the snapshot, and the log no longer has the entries in between.
                files.begin(began_at, continues=False)
            return files.stand.revision

        with self._costs_only_history():
            self._known = await self._run(look)

    async def run(self) -> None:
        """Write the pending changes whenever enough have accumulated, until cancelled."""
        while True:
            await self._wake.wait()
            self._wake = trio.Event()
            await self.flush()

    def record(self, frames: Sequence[RevisionChanges]) -> None:
        """Queue the row changes of one log entry for writing. The machine calls this after applying each entry."""
        machine = self._machine
        if not self.is_recording or frames[-1].revision <= self._known:
            return
        if machine.generation != self._generation:
            self._gap(HistoryEnd(frames[0].revision - 1, machine.applied_index - 1, frames[0].wall_ns // 1_000))
        pending = self._segments[-1].frames
        for frame in frames:
            if plugin := _reshaped_by(frame.changes):
                if machine.level < levels.KEEPS_OTHERS_HISTORY:
                    self._gap(HistoryEnd(frame.revision, machine.applied_index, frame.wall_ns // 1_000))
                    pending = self._segments[-1].frames
                    continue
                self._segments[-1].is_reshaped = True
                frame = frame._replace(changes=[one for one in frame.changes if not one[0].startswith(f"{plugin}/")])
            pending.append(frame)
            self._changes += len(frame.changes)
        size = machine.applied_bytes - self._bytes_before
        if self._changes > MAX_CHANGES or size > MAX_BYTES:
            self._segments = []
            self._gap(self._stand())
        elif self._changes >= FLUSH_CHANGES or size >= FLUSH_BYTES:
            self._wake.set()

    def _stand(self) -> HistoryEnd:
        machine = self._machine
        return HistoryEnd(machine.revision, machine.applied_index, machine.wall_ns // 1_000)

    def _gap(self, start: HistoryEnd) -> None:
        self.gaps += 1
        self._generation = self._machine.generation
        if not self._segments:
            self._changes, self._bytes_before = 0, self._machine.applied_bytes
        self._segments.append(_Segment(start))

    def _take(self) -> _Batch:
        """Remove all pending changes and return them as a batch.

        The caller must not ``await`` between this call and reading the machine's state, or the two would not match.
        """
        machine = self._machine
        stand = self._stand()
        if machine.generation != self._generation:
            self._gap(stand)
        segments, self._segments = self._segments, [_Segment()]
        self._changes, self._bytes_before = 0, machine.applied_bytes
        before, self._weight_before = self._weight_before, machine.change_log.total_bytes
        # Changes around a gap may be missing from the change log, so its size says nothing about them.
        is_light = len(segments) == 1 and not segments[0].is_reshaped and self._weight_before - before < BLOCK_BYTES
        return _Batch(segments, stand, self.shapes(), self._short_names(), is_light)

    def shapes(self) -> dict[str, TableShape]:
        """Return the SQL description of each plugin table, by table name. System tables are left out."""
        found: dict[str, tuple[Any, TableShape]] = {}
        for table in self._machine.tables:
            if table.owner != SYSTEM:
                known = self._shapes.get(table.name)
                if known is None or known[0] is not table:
                    shape = describe_table(table.name, table.key_codec.schema, table.row_codec.schema)
                    known = (table, shape)
                found[table.name] = known
        self._shapes = found
        return {name: shape for name, (_, shape) in found.items()}

    def _short_names(self) -> tuple[tuple[str, str], ...]:
        """Return the (name, SELECT) pairs that the active plugins declare in ``sql_views``.

        Bundled plugins come first, so that another plugin cannot take over a name such as ``kv`` or ``locks``.
        """
        bundled_first = sorted(self._machine.active_fsms(), key=lambda fsm: not fsm.fsm_name.startswith("tauraft."))
        return tuple(item for fsm in bundled_first for item in fsm.sql_views.items())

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
        batch = self._take()
        await self._run(lambda: self._write(batch, durable))

    async def ask(self, question: Question, timeout_s: float) -> Result:
        """Run a SQL query on the current state, or on a slightly later one.

        Raises the errors of ``Cursor.run``, and ``Unavailable`` if the DuckDB process exits.
        """
        from tauraft.sql.database import DatabaseGone

        try:
            return await self._ask(question, timeout_s)
        except DatabaseGone:
            raise Unavailable(
                "the SQL process on this node exited, possibly because of this query or a concurrent one; nothing was "
                "changed, and the next query starts a new process. Retry, or query less data",
                outcome="not-applied",
            ) from None

    async def _ask(self, question: Question, timeout_s: float) -> Result:
        async with self._lock:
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
        database: AnyDatabase | None = None
        try:
            await self._run(lambda: self._write(batch, False))
            directory = self._directory if self._files is not None else None
            made: AnyDatabase = await self._run(lambda: self._open_database(directory))
            database = made
            gathered: list[tuple[str, Any, Any]] = []
            for rows in view.rows(ROWS_A_SLICE):
                gathered += [row for row in rows if row[0] in batch.shapes]
                if len(gathered) >= ROWS_A_LOAD:
                    load, gathered = gathered, []
                    await self._run(lambda load=load: made.load_rows(_state_lines(load, batch.shapes)))  # type: ignore[misc]
                else:
                    await trio.lowlevel.checkpoint()
                if self._machine.generation != generation:
                    raise Unavailable(
                        "the replica's state was replaced while it was being loaded for SQL; retry the query"
                    )
            await self._run(lambda: made.load_rows(_state_lines(gathered, batch.shapes)))
            await self._run(lambda: self._finish(made, batch))
            self._database, database = made, None
        finally:
            view.close()
            if database is not None:
                database.close()

    def close(self) -> None:
        self._machine.on_changes.remove(self.record)
        if self._database is not None:
            self._database.close()
        if self._files is not None:
            self._files.close()

    # These methods run in a worker thread, one call at a time.

    def _finish(self, database: AnyDatabase, batch: _Batch) -> None:
        if self._files is not None:
            database.load_changes(self._files.live_lines())
            self._show_files(database)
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
                f"{name}: the name is taken"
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
        for place, segment in enumerate(batch.segments):
            if segment.start is not None or segment.is_reshaped:
                self._drop_database()
            if segment.start is not None:
                with self._costs_only_history():
                    if self._files is not None:
                        self._files.begin(segment.start, continues=False)
            is_last = place == len(batch.segments) - 1
            self._write_frames(segment.frames, batch, batch.stand if is_last else None)
        self._known = batch.stand.revision
        with self._costs_only_sql():
            if self._database is not None:
                self._show_views(self._database, batch)
        with self._costs_only_history():
            if self._files is not None and durable:
                self._files.sync()

    def _write_frames(self, frames: Sequence[RevisionChanges], batch: _Batch, stand: HistoryEnd | None) -> None:
        """Write the changes in ``frames`` to the history, in blocks.

        Afterwards the history is complete up to ``stand``, or up to the last frame if ``stand`` is None.
        """
        blocks = list(_blocks(frames, is_light=batch.is_light)) or ([()] if stand is not None else [])
        for block in blocks:
            reached = stand
            if reached is None or block is not blocks[-1]:
                # The log index of this block is unknown. A value that is too low is safe, because changes that are
                # replayed are skipped.
                index = 0 if self._files is None else self._files.stand.index
                reached = HistoryEnd(block[-1].revision, index, block[-1].wall_ns // 1_000)
            self._write_block(block, batch, reached)

    def _write_block(self, frames: Sequence[RevisionChanges], batch: _Batch, stand: HistoryEnd) -> None:
        files = self._files
        known = 0 if files is None else files.stand.revision
        if stand.revision < known:
            return  # these changes are recorded already; the recorded position must not go back
        lines = change_lines([frame for frame in frames if frame.revision > known], batch.shapes)
        with self._costs_only_history():
            if files is not None and files.stand != stand:
                files.append(lines, stand)
        with self._costs_only_sql():
            if self._database is not None:
                self._database.add_changes(lines, stand.revision, stand.index)
        with self._costs_only_history():
            if files is not None and self._files is not None and files.is_full:
                files.begin(files.stand, continues=True)
                with self._costs_only_sql():
                    if self._database is not None:
                        self._show_files(self._database)
        with self._costs_only_sql():
            if self._files is None and self._database is not None:
                self._bound_memory(self._database, stand.revision, len(lines))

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
        self._lines_kept.clear()

    @contextmanager
    def _costs_only_history(self) -> Iterator[None]:
        """Catch an ``OSError`` from the history files, log it, and continue without history on disk."""
        try:
            yield
        except OSError as error:
            _log.warning(
                "history is not kept on disk until the next restart, because a file operation failed: %s", error
            )
            self.gaps += 1
            if self._files is not None:
                self._files.close()
            self._files = None

    @contextmanager
    def _costs_only_sql(self) -> Iterator[None]:
        """Catch a failed update of DuckDB (it exited or ran out of memory), and drop it so the next query reloads
        it.
        """
        from tauraft.sql.database import DatabaseGone

        try:
            yield
        except (DatabaseGone, Refused) as error:
            _log.warning("the SQL database will be reloaded for the next query: %s", str(error) or "its process ended")
            self._drop_database()


def _reshaped_by(changes: Iterable[Change]) -> str:
    """Return the name of the plugin that these changes upgrade or retire, or an empty string."""
    for table, name, old, new in changes:
        if table == MANIFEST and name != SYSTEM and old is not ABSENT and (new is ABSENT or old.version != new.version):
            return str(name)
    return ""


def _blocks(frames: Sequence[RevisionChanges], *, is_light: bool = False) -> Iterator[Sequence[RevisionChanges]]:
    """Split frames into blocks of about ``FLUSH_CHANGES`` frames or ``BLOCK_BYTES`` of rows, never within a
    revision.
    """
    start = size = 0
    for end, frame in enumerate(frames, 1):
        for _, _, old, new in () if is_light else frame.changes:
            size += (0 if old is ABSENT else weigh_value(old)) + (0 if new is ABSENT else weigh_value(new))
        if end < len(frames) and frames[end].revision == frame.revision:
            continue
        if end == len(frames) or end - start >= FLUSH_CHANGES or size >= BLOCK_BYTES:
            yield frames[start:end]
            start, size = end, 0


def change_lines(frames: Iterable[RevisionChanges], shapes: dict[str, TableShape]) -> bytes:
    """Format changes as history lines, one for each plugin row that changed in each revision."""
    lines: list[bytes] = []
    merged: dict[tuple[int, str, Any], tuple[int, Any, Any]] = {}
    for frame in frames:
        for table, key, old, new in frame.changes:
            if not table.startswith(_SYSTEM_TABLES):
                # One revision may have several frames, for example when a grant or an answer causes further changes.
                place = (frame.revision, table, key)
                first = merged.get(place)
                merged[place] = (frame.wall_ns // 1_000, old if first is None else first[1], new)
            elif table == MANIFEST and _reshaped_by([(table, key, old, new)]):
                lines.append(f"{frame.revision}\t{frame.wall_ns // 1_000}\t{RESHAPED}\t{key}\t\t\n".encode())
    # Remember each key's latest row with its JSON, because that is the old row of the key's next change.
    written: dict[tuple[str, Any], tuple[Any, bytes]] = {}
    for (revision, table, key), (at, old, new) in merged.items():
        shape = shapes.get(table)
        view = view_name(table) if shape is None else shape.view
        key_to_json, row_to_json = (
            (any_to_json, any_to_json) if shape is None else (shape.key_to_json, shape.row_to_json)
        )
        # The fields are encoded separately, because each copy of a large value's text takes megabytes.
        last, before = written.get((table, key), (ABSENT, b""))
        if last is not old:
            before = b"" if old is ABSENT else _json(row_to_json, old).encode()
        after = b"" if new is ABSENT else _json(row_to_json, new).encode()
        written[table, key] = new, after
        lines += (f"{revision}\t{at}\t{view}\t{_json(key_to_json, key)}\t".encode(), before, b"\t", after, b"\n")
    return b"".join(lines)


def _json(to_json: Callable[[Any], str], value: Any) -> str:
    try:
        return to_json(value)
    except (AttributeError, TypeError, IndexError):
        return any_to_json(value)  # a row of an older version of the plugin


def _state_lines(rows: Iterable[tuple[str, Any, Any]], shapes: dict[str, TableShape]) -> bytes:
    lines = []
    for table, key, row in rows:
        shape = shapes[table]
        lines.append(f"{shape.view}\t{shape.key_to_json(key)}\t{shape.row_to_json(row)}\n")
    return "".join(lines).encode()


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


_SYSTEM_TABLES = f"{SYSTEM}/"
