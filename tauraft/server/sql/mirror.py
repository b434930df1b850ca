"""Keeps DuckDB's copy of the state and the history up to date, once a query has loaded it.

If an update fails, the copy is dropped, and the next query loads a new one. All calls block, one thread at a time.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, TypeAlias

from tauraft.fsm import Table
from tauraft.server.sql.columns import TableShape
from tauraft.server.sql.encoded import decoded_lines
from tauraft.server.sql.history import HistoryEnd, HistoryFiles
from tauraft.server.sql.memory_history import MemoryHistory
from tauraft.util.logs import get_logger

if TYPE_CHECKING:
    from tauraft.server.sql.database import Database
    from tauraft.server.sql.process import DatabaseProcess

    AnyDatabase: TypeAlias = Database | DatabaseProcess

_log = get_logger("tauraft.sql")


class Mirror:
    def __init__(self) -> None:
        self.database: AnyDatabase | None = None
        self.is_loaded = False  # until then, changes are only staged
        self._stand = HistoryEnd(0, 0)
        self._first_entry: tuple[int, int] | None = None  # the revision and time of the first one since the last gap
        self._shown: object = None  # the arguments of the last ``set_history``
        self._views: object = None
        self._owners: dict[str, str] = {}  # the plugin of each view whose changes may be encoded
        self._has_decoded = self._is_updating = False

    @property
    def revision(self) -> int:
        return self._stand.revision

    def is_current(self, history: HistoryFiles | MemoryHistory) -> bool:
        """Return whether the database is loaded, and already has everything in ``history``. This does not block."""
        return self.is_loaded and self._stand == history.stand and self._shown == self._outline_of(history)

    def drop(self) -> None:
        if self.database is not None:
            self.database.close()
        self.database, self.is_loaded, self._shown, self._views = None, False, None, None

    def abort_update(self) -> None:
        """Make an update that is under way fail, so that the history need not wait for it. Any thread may call this."""
        if self._is_updating and (database := self.database) is not None:
            database.abort()

    def note_gap(self) -> None:
        self.drop()
        self._first_entry = None

    def note_entry(self, revision: int, at_us: int) -> None:
        self._first_entry = self._first_entry or (revision, at_us)

    # Loading.

    def attach(self, database: AnyDatabase, history: HistoryFiles | MemoryHistory, stand: HistoryEnd) -> None:
        """Follow the changes after ``stand`` in a new database. The caller loads the rows, and calls ``finish``."""
        self.drop()
        self.database, self._stand = database, stand
        for lines in history.live_lines():
            database.load_changes(lines)

    def finish(
        self, history: HistoryFiles | MemoryHistory, editable: Mapping[str, tuple[Table[Any, Any], TableShape]]
    ) -> None:
        """Make the database ready for queries. ``editable`` has the tables of third-party plugins, by view name."""
        database = self.database
        assert database is not None
        database.add_changes(b"", self._stand.revision, self._stand.index)
        self._show(database, history)
        self._owners, self._has_decoded = {view: table.owner for view, (table, _) in editable.items()}, False
        while self._owners and (changes := database.next_encoded(self._owners)):
            database.load_decoded(decoded_lines(changes, editable))
            self._has_decoded, self._shown = True, None
        self._show(database, history)
        self.is_loaded = True

    # Updating.

    def stage(self, lines: bytes) -> None:
        with self._dropping_on_failure():
            if self.database is not None:
                self.database.stage_changes(lines)

    def add(self, lines: bytes, stand: HistoryEnd) -> None:
        self._stand = stand
        if not self.is_loaded:
            self.stage(lines)
        elif self.database is not None:
            with self._dropping_on_failure():
                self.database.add_changes(lines, stand.revision, stand.index)

    def show(self, history: HistoryFiles | MemoryHistory) -> None:
        """Tell the database which files and revisions the history now has."""
        with self._dropping_on_failure():
            if self.database is not None and self.is_loaded:
                self._show(self.database, history)

    def show_older(self, history: HistoryFiles) -> None:
        """Act like ``show`` after the history has gained older changes, some of which may have to be decoded."""
        self.show(history)
        with self._dropping_on_failure():
            database = self.database if self.is_loaded and self._owners else None
            if database is not None and (self._has_decoded or database.next_encoded(self._owners)):
                self.drop()
            elif database is not None:
                self._views = None  # the defaults begin at the last upgrade, which may be among those changes

    def show_views(self, shapes: Mapping[str, TableShape], short_names: Sequence[tuple[str, str]]) -> None:
        """Create the views of the tables, and the plugins' own. If two of those have the same name, the first wins."""
        assert self.database is not None
        views = {shape.view: shape.select for shape in shapes.values()}
        if self._views != (views, short_names):
            names: dict[str, str] = {}
            problems = [
                f"{name}: another view already has this name"
                for name, select in short_names
                if names.setdefault(name, select) != select
            ]
            owners = {shape.view: table.partition("/")[0] for table, shape in shapes.items()}
            self.database.set_defaults({one.view: one.defaults for one in shapes.values() if one.defaults}, owners)
            for problem in [*problems, *self.database.set_views(views, names, owners)]:
                _log.warning("a plugin's SQL view was left out: %s", problem)
            self._views = views, short_names

    def _show(self, database: AnyDatabase, history: HistoryFiles | MemoryHistory) -> None:
        shown = self._outline_of(history)
        if shown != self._shown:
            database.set_history(*shown)
            self._shown = shown

    def _outline_of(
        self, history: HistoryFiles | MemoryHistory
    ) -> tuple[Sequence[tuple[str, int | None]], int, int, tuple[int, int] | None]:
        """Return the arguments for ``set_history``."""
        return history.sealed, history.live_start, history.reach().start, self._first_entry

    @contextmanager
    def _dropping_on_failure(self) -> Iterator[None]:
        try:
            self._is_updating = True
            yield
        except Exception as error:
            self._is_updating = False
            _log.warning("the SQL database will be reloaded for the next query: %s", str(error) or type(error).__name__)
            self.drop()
        self._is_updating = False
