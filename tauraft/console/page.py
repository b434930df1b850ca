"""The API for writing console pages: a page reads through a ``View``, and its actions receive a ``Change``."""

from __future__ import annotations

import inspect
import json
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from typing import Any, Final, TypeAlias, TypeVar

import anyio
import anyio.to_thread

from tauraft.console.blocks import Block, Cell
from tauraft.console.numbers import Numbers
from tauraft.errors import InvalidArgument, Refused
from tauraft.fsm import Command
from tauraft.types import Owner, Rows, TableInfo

R = TypeVar("R")
PAGE_ROWS: Final = 50
LONGEST: Final = 200  # longer text in a listing is truncated
_DIGITS: Final = 9  # the most digits of a cursor when paging through a past state
_KEY: Final = re.compile(r"key(_\d+)?")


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

    ``more`` is the cursor of the next page, or None on the last page.
    """

    more: str | None = None


@dataclass(frozen=True, slots=True)
class View:
    """The request that a console page is rendering, with methods to read the cluster's tables.

    ``at`` is the past moment to show, or None for the present. ``has_signed_in`` is always true, because other visitors
    get no page. Forms are displayed only if ``may_change`` is true. ``numbers`` holds this node's metrics for the last
    hour.

    When the browser loads a slow section of the page separately, ``part`` names that section (see ``Later``).
    """

    parameters: Mapping[str, str]
    at: datetime | None
    has_signed_in: bool
    may_change: bool
    numbers: Numbers
    reach: Reach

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
        """Return the tables that exist now, even if the view shows a past moment."""
        found: tuple[TableInfo, ...] = await self.reach("tables")
        return found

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

        The rows start at the request's pagination cursor. Pass ``from_start=True`` to ignore the cursor, for example
        for a second listing on the same page.
        """
        cursor = None if from_start else self.parameters.get("cursor") or None
        found = Listing()
        if self.at is None:
            page = await self.reach(
                "browse",
                table,
                under=under,
                prefix=prefix,
                limit=limit,
                reverse=reverse,
                longest=longest,
                cursor=cursor,
            )
            found += page.items
            found.more = page.cursor
            return found
        offset = int(cursor[:_DIGITS]) if cursor is not None and cursor.isdecimal() else 0
        info = next((one for one in await self.tables() if one.name == table), None)
        if info is None:
            raise Refused("no-such-table", f"there is no table {table!r:.200}")
        query, parameters = _query(info, under, prefix, reverse)
        rows = await self.sql(f"{query} LIMIT {limit + 1} OFFSET {offset}", parameters)
        found += [
            {
                name: _cut(json.loads(cell) if kind == "JSON" and cell is not None else cell, longest)
                for (name, kind), cell in zip(info.columns, row, strict=True)
            }
            for row in rows[:limit]
        ]
        found.more = str(offset + limit) if len(rows) > limit else None
        return found

    async def row(self, table: str, *key: Any) -> dict[str, Any] | None:
        """Return the row with the given key, without truncating its values, or None if it does not exist."""
        found = await self.rows(table, under=key, limit=1, longest=None, from_start=True)
        return found[0] if found else None

    async def sql(self, query: str, parameters: Sequence[Any] = ()) -> Rows:
        """Run an SQL query, like ``cluster.sql``.

        If the view shows a past moment (``self.at``), the query sees the data as it was then.

        The query reads this node's local state, so it also works without a leader.
        """
        found: Rows = await self.reach("sql", query, parameters, consistency="stale", as_of=self.at)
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
    - ``actions`` holds the functions that the page's forms call. Each returns a sentence that says what it did.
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


def _query(table: TableInfo, under: Sequence[Any], prefix: str, reverse: bool) -> tuple[str, list[Any]]:
    """Build the SQL query and parameters that select the same rows as ``cluster.browse``."""
    keys = [name for name, _ in table.columns if _KEY.fullmatch(name)]
    conditions = [f"{key} = ?" for key, _ in zip(keys, under, strict=False)]
    parameters = list(under)
    if prefix:
        conditions.append(f"starts_with({keys[len(under)]}, ?)")
        parameters.append(prefix)
    where = f" WHERE {' AND '.join(conditions)}" if conditions else ""
    order = ", ".join(f"{key} DESC" if reverse else key for key in keys)
    return f'SELECT * FROM "{table.name}"{where} ORDER BY {order}', parameters


def _cut(value: Any, longest: int | None) -> Any:
    if isinstance(value, str | bytes):
        return value if longest is None else value[:longest]
    if isinstance(value, list):
        return [_cut(item, longest) for item in value]
    if isinstance(value, Mapping):
        if "_0" in value:  # SQL represents a tuple as a struct with the fields _0, _1, ...
            return [_cut(item, longest) for item in value.values()]
        return {name: _cut(item, longest) for name, item in value.items()}
    return value
