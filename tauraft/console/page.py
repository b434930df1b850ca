"""The API for writing console pages: a page reads through a ``View``, and its actions receive a ``Change``."""

from __future__ import annotations

import inspect
import json
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from typing import Any, Final, TypeAlias, TypeVar

import anyio
import anyio.to_thread

from tauraft.console.blocks import Block, Cell, Grid, Note
from tauraft.console.numbers import Numbers
from tauraft.console.past import Past, is_key
from tauraft.errors import Compacted, InvalidArgument, TooLarge
from tauraft.fsm import Command
from tauraft.limits import MAX_BROWSED_ROWS, MAX_KEY_BYTES, MAX_NAME_BYTES
from tauraft.types import Owner, Rows, TableInfo

R = TypeVar("R")
PAGE_ROWS: Final = 50
LONGEST: Final = MAX_NAME_BYTES  # longer values in a listing are truncated, so a link to a name is never affected
MOST_CHANGES: Final = 200
_MOST_LARGE_CHANGES: Final = 3  # one SQL result can hold four values of the largest size
_DIGITS: Final = 9  # the most digits of a cursor when paging through a past state


def person(owner: Mapping[str, Any]) -> str:
    """Format a column that holds an ``Owner`` as short text, such as ``worker-3@host2 pid 812``."""
    return str(Owner(**owner))


class Answers(dict[str, str]):
    """The fields of a submitted form. Looking up a missing field raises ``InvalidArgument``."""

    def __missing__(self, name: str) -> str:
        raise InvalidArgument(f"the submitted form lacks the field {name!r}; nothing was done", option=name)


class Reach:
    """Calls methods of a blocking or async cluster object from async code: ``await reach("status")``.

    Pass ``as_of`` in a call to read the state at a past moment. Blocking methods run in worker threads. ``threads``
    limits the number of these threads. If it is None, anyio's shared limit applies.
    """

    def __init__(self, cluster: Any, threads: int | None = None) -> None:
        self.cluster = cluster
        self._limiter = None if threads is None else anyio.CapacityLimiter(threads)

    async def __call__(self, method: str, /, *arguments: Any, as_of: datetime | None = None, **options: Any) -> Any:
        asked = self.cluster if as_of is None else self.cluster.as_of(as_of)
        call = partial(getattr(asked, method), *arguments, **options)
        return await (
            call()
            if inspect.iscoroutinefunction(call.func)
            else anyio.to_thread.run_sync(call, abandon_on_cancel=True, limiter=self._limiter)
        )


class Listing(list[dict[str, Any]]):
    """One page of rows, each a dict by column name.

    ``more`` is the cursor of the next page, or None on the last page. Pass it to the ``Grid`` that shows the rows.
    """

    more: str | None = None


@dataclass(frozen=True, slots=True)
class View:
    """The request that a console page is rendering, with methods to read the cluster's tables.

    ``at`` is the past moment to show, or None for the present. ``has_signed_in`` is always true, because other visitors
    get no page. Forms are displayed only if ``may_change`` is true. ``numbers`` holds this node's metrics for the last
    hour, up to ``at``.

    When the browser loads a slow section of the page separately, ``part`` names that section (see ``Later``).
    """

    parameters: Mapping[str, str]
    at: datetime | None
    has_signed_in: bool
    may_change: bool
    numbers: Numbers
    reach: Reach
    _pasts: dict[datetime, Past] = field(default_factory=dict, init=False, repr=False)
    _unfinished: dict[str, str] = field(default_factory=dict, init=False, repr=False)  # tables, by ``Listing.more``

    @property
    def search(self) -> str:
        return self.parameters.get("search", "")

    @property
    def part(self) -> str:
        return self.parameters.get("part", "")

    @property
    def name(self) -> str:
        """The name of the object to show, such as one lock. It is empty if the page should list all objects."""
        return self.parameters.get("name", "")

    async def tables(self) -> tuple[TableInfo, ...]:
        """Return the tables that exist now, even if the view shows a past moment. See also ``count``."""
        found: tuple[TableInfo, ...] = await self.reach("tables")
        return found

    async def count(self, *tables: str) -> list[int]:
        """Return the number of rows in each of these tables, at the moment that the view shows."""
        if past := await self._past():
            return await past.count(tables)
        counts = {table.name: table.rows for table in await self.tables()}
        return [counts.get(table, 0) for table in tables]

    async def rows(
        self,
        table: str,
        *,
        under: Sequence[Any] = (),
        prefix: str = "",
        limit: int = PAGE_ROWS,
        reverse: bool = False,
        longest: int | None = LONGEST,
        from_start: bool = False,
    ) -> Listing:
        """Return one page of a table's rows, in the same form as ``cluster.browse``.

        If the view shows a past moment (``self.at``), the rows are as they were then.

        The rows start at the request's pagination cursor if that belongs to this table, unless ``from_start`` is true.
        Text and bytes that exceed ``longest`` are truncated and end with an ellipsis. Keys are never truncated.
        """
        read = partial(self._read, table, under, prefix, limit, reverse, longest)
        owner, _, cursor = ("" if from_start else self.parameters.get("cursor", "")).rpartition("_")
        found = await read(cursor) if owner == table else Listing()
        if not found:  # if a later page has lost all its rows, the list as a whole may still have some
            found = await read("")
        if found.more is not None:
            found.more = f"{table}_{found.more}"
            if limit == PAGE_ROWS:
                self._unfinished[found.more] = table
        return found

    async def row(self, table: str, *key: Any) -> dict[str, Any] | None:
        """Return the row with the given key, without truncating its values, or None if it does not exist."""
        return next(iter(await self._read(table, key, limit=1)), None)

    async def look_up(
        self, table: str, keys: Sequence[Sequence[Any]], *, reverse: bool = False, longest: int | None = LONGEST
    ) -> list[dict[str, Any] | None]:
        """Return the row, or None, for each of ``keys``. In the past, this is much faster than a loop over ``row``.

        Each key is a tuple. If it has only the first parts of a key, the result is the first row that matches, or with
        ``reverse`` the last one.
        """
        if keys and (past := await self._past()):
            return [
                _cut_row(row, longest) if row else None
                for row in await past.look_up(table, keys, reverse, _bound(longest))
            ]
        return [next(iter(await self._read(table, key, "", 1, reverse, longest)), None) for key in keys]

    async def scan(self, table: str) -> AsyncGenerator[dict[str, Any]]:
        """Yield all rows of a table in key order, without truncating their values."""
        cursor: str | None = ""
        while cursor is not None:
            found = await self._read(table, limit=MAX_BROWSED_ROWS, cursor=cursor)
            for row in found:
                yield row
            cursor = found.more

    async def preload(self, *tables: str) -> None:
        """Speed up a page of the past that reads many tables, by fetching the small ones with a single query."""
        if past := await self._past():
            await past.preload(tables)

    async def history(self, table: str, columns: str, key: str | None = None) -> tuple[list[Any], Note]:
        """Return the latest changes of a table or of one of its keys, newest first, and a note on the period they cover.

        Each change is a tuple of its revision, time, command and sender, followed by ``columns``, which is a SELECT
        list for the SQL view ``history``.
        """
        wanted = {"view": table} | ({} if key is None else {"key": key})
        where = " AND ".join(f"{column} = ?" for column in wanted)
        query = f"SELECT revision, at, command, sender, {columns} FROM history WHERE {where} ORDER BY revision DESC"
        most = MOST_CHANGES
        try:
            found = await available_history(self.reach, f"{query} LIMIT {most + 1}", [*wanted.values()], self.at)
        except TooLarge:
            most = _MOST_LARGE_CHANGES
            found = await available_history(self.reach, f"{query} LIMIT {most + 1}", [*wanted.values()], self.at)
        changes = [(*row[:3], _sender(row[3]), *row[4:]) for row in found[:most]]
        if len(found) > most:
            text = f"Only the latest {most} changes are shown, from {changes[-1][1]:%Y-%m-%d %H:%M:%S} UTC on."
            return changes, Note(text, advice="To see earlier ones, choose an earlier time with History.")
        if found.since_time is None:
            return changes, Note("The history has only just begun, so earlier changes are not shown.")
        return changes, Note(f"The history begins at {found.since_time:%Y-%m-%d %H:%M:%S} UTC.")

    async def sql(self, query: str, parameters: Sequence[Any] = ()) -> Rows:
        """Run an SQL query, like ``cluster.sql``.

        If the view shows a past moment (``self.at``), the query sees the data as it was then.

        The query reads this node's local state, so it also works without a leader.
        """
        found: Rows = await self.reach("sql", query, parameters, consistency="stale", as_of=self.at)
        return found

    def notes_on_omissions(self, blocks: Sequence[Block]) -> list[Note]:
        """Return a note for each listing that has more rows, if no grid among ``blocks`` leads to them.

        The console calls this, and adds the notes to the page.
        """
        offered = {block.more for block in blocks if isinstance(block, Grid)}
        tables = dict.fromkeys(table for more, table in self._unfinished.items() if more not in offered)
        return [Note(f"The table `{table}` has more rows than this page shows.", "warning") for table in tables]

    async def _past(self) -> Past | None:
        if self.at is not None and not self._pasts:
            self._pasts[self.at] = Past(self.sql, await self.tables())
        return None if self.at is None else self._pasts[self.at]

    async def _read(
        self,
        table: str,
        under: Sequence[Any] = (),
        prefix: str = "",
        limit: int = PAGE_ROWS,
        reverse: bool = False,
        longest: int | None = None,
        cursor: str = "",
    ) -> Listing:
        if past := await self._past():
            start = int(cursor[:_DIGITS]) if cursor.isdecimal() else 0
            rows = await past.rows(table, under, prefix, reverse, _bound(longest), slice(start, start + limit + 1))
            more = str(start + limit) if len(rows) > limit else None
        else:
            options: dict[str, Any] = {"under": under, "prefix": prefix, "limit": limit, "reverse": reverse}
            page = await self.reach("browse", table, longest=_bound(longest), cursor=cursor or None, **options)
            rows, more = page.items, page.cursor
        found = Listing(_cut_row(row, longest) for row in rows[:limit])
        found.more = more
        return found


@dataclass(frozen=True, slots=True)
class Change:
    """The argument of a page's action: a form that an operator submitted.

    ``form`` holds both the visible and the hidden fields. ``who`` identifies the operator.
    """

    form: Answers
    who: Owner
    reach: Reach

    @property
    def cluster(self) -> Any:
        """This process's cluster object, which may be blocking or async.

        To call a method without knowing which kind you have, wrap the object or one of its handles in ``Reach``. For
        example, ``await Reach(change.cluster.queue("mail"))("redrive")`` calls the queue's ``redrive`` method.
        """
        return self.reach.cluster

    async def submit(self, command: Command[R], **options: Any) -> R:
        found: R = await self.reach("submit", command, **options)
        return found


Show: TypeAlias = Callable[[View], Awaitable[Sequence[Block]]]
Act: TypeAlias = Callable[[Change], Awaitable[str]]


@dataclass(frozen=True, slots=True)
class ConsolePage:
    """A page that a plugin adds to the console.

    - ``name`` is used in URLs and links. For a page about a state machine, set it to the state machine's name.
    - ``title`` appears in the menu.
    - ``show`` is the function that returns the page's content.
    - ``actions`` holds the functions that the page's forms call. Each returns a sentence that says what it did,
      or raises ``Refused`` if it did nothing.
    - ``is_open`` has no effect, because every page needs a sign-in.
    - ``follows`` makes the browser reload the page whenever the cluster's state changes.
    - ``summary`` returns (label, value) pairs for the top of the home page, such as a count of failures. Keep it cheap,
      because an open home page calls it up to once a second.
    """

    name: str
    title: str
    show: Show
    actions: Mapping[str, Act] = field(default_factory=dict)
    is_open: bool = False
    follows: bool = True
    summary: Callable[[View], Awaitable[Sequence[tuple[str, Cell]]]] | None = None


async def available_history(
    reach: Reach, query: str, parameters: Sequence[Any] = (), at: datetime | None = None
) -> Rows:
    """Run a query that reads ``history``. If some changes are unavailable, read only those that follow them."""
    ask = partial(reach, "sql", query, parameters, consistency="stale", as_of=at)
    try:
        found: Rows = await ask()
    except Compacted as error:
        found = await ask(since=error.oldest)
    return found


def _sender(text: str | None) -> str | None:
    """Describe the sender of a change. A timer has none, and a caller over HTTP has no process."""
    if text is None:
        return None
    sender = Owner(**{name: value for name, value in json.loads(text).items() if value is not None})
    return str(sender) if sender.host else sender.label or sender.peer_id


def _bound(longest: int | None) -> int | None:
    """Return the length at which the node may truncate. It keeps keys whole, and shows whether a value is too long."""
    return None if longest is None else max(longest + 1, MAX_KEY_BYTES)


def _cut_row(row: Mapping[str, Any], longest: int | None) -> dict[str, Any]:
    return {name: cell if longest is None or is_key(name) else cut(cell, longest) for name, cell in row.items()}


def cut(value: Any, longest: int) -> Any:
    """Truncate the text and bytes in ``value``, and mark each truncation with an ellipsis."""
    if isinstance(value, str) and len(value) > longest:
        return f"{value[:longest]}…"
    if isinstance(value, bytes) and len(value) > longest:
        # Bytes are often UTF-8, so do not split a character. Its continuation bytes begin with the bits 10.
        end = next((end for end in range(longest, max(0, longest - 4), -1) if value[end] >> 6 != 0b10), longest)
        return value[:end] + "…".encode()
    if isinstance(value, list):
        return [cut(item, longest) for item in value]
    if isinstance(value, Mapping):
        return {name: cut(item, longest) for name, item in value.items()}
    return value
