"""What the author of a page has: a ``View`` to read with, and a ``Change`` for its actions."""

from __future__ import annotations

import inspect
import json
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import field
from datetime import datetime
from functools import partial
from typing import Any, Final, TypeAlias, TypeVar

import anyio
import anyio.to_thread

from tauraft.console.blocks import Block
from tauraft.console.numbers import Numbers
from tauraft.errors import InvalidArgument, Refused
from tauraft.fsm import Command
from tauraft.records import dataclass
from tauraft.types import Owner, Rows, TableInfo

R = TypeVar("R")
PAGE_ROWS: Final = 50
LONGEST: Final = 200  # of a text in a listing
_DIGITS: Final = 9  # of a cursor in the past
_KEY: Final = re.compile(r"key(_\d+)?")


def person(owner: Mapping[str, Any]) -> str:
    """A column with an ``Owner``, in short: whoever holds or wants something."""
    return str(Owner(**owner))


class Answers(dict[str, str]):
    """A form that was sent. What it lacks is the sender's mistake."""

    def __missing__(self, name: str) -> str:
        raise InvalidArgument(f"the form lacks {name!r}; nothing was done", option=name)


class Reach:
    """Calls methods of a cluster object, which may be blocking or async. ``as_of``: at that moment, if it is not None.

    Blocking ones take ``threads`` of its own, or None: of those that all others share.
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
    """Rows, each with its columns by name. ``more``: for the next page; None: these were the last."""

    more: str | None = None


@dataclass(frozen=True, slots=True)
class View:
    """What one request is to show. ``at``: the moment in the past; None: now. ``part``: see ``Later``.

    ``has_signed_in``: values may be shown. ``may_change``: forms will be shown. ``numbers``: this node's measurements of the last hour.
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
        """Of the one thing that the page is to show; empty: all."""
        return self.parameters.get("name", "")

    async def tables(self) -> tuple[TableInfo, ...]:
        """Those that there are now."""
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
        """Some rows of a table, as ``cluster.browse`` gives them, at the view's moment.

        They go on where the page before ended, if the reader turns pages; not so with ``from_start``, for a second listing of a page.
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
        """The row with that key, whole."""
        found = await self.rows(table, under=key, limit=1, longest=None, from_start=True)
        return found[0] if found else None

    async def sql(self, query: str, parameters: Sequence[Any] = ()) -> Rows:
        """As ``cluster.sql``, at the view's moment and from this node's state, so also without a leader. Only for those who have signed in."""
        if not self.has_signed_in:
            raise Refused("not-signed-in", "sign in to use history and SQL")
        found: Rows = await self.reach("sql", query, parameters, consistency="stale", as_of=self.at)
        return found


@dataclass(frozen=True, slots=True)
class Change:
    """What an operator asked for. ``form``: what was filled in, and what was ``hidden``. ``who``: the operator."""

    form: Answers
    who: Owner
    reach: Reach

    @property
    def cluster(self) -> Any:
        """The cluster object of this process, blocking or not: ``await Reach(change.cluster.queue("mail"))("redrive")``."""
        return self.reach.cluster

    async def submit(self, command: Command[R], **options: Any) -> R:
        found: R = await self.reach("submit", command, **options)
        return found


Show: TypeAlias = Callable[[View], Awaitable[Sequence[Block]]]
Act: TypeAlias = Callable[[Change], Awaitable[str]]


@dataclass(frozen=True, slots=True)
class ConsolePage:
    """``name``: in addresses and links; that of the state machine it is about, if it is about one. ``actions``: what its forms call; each returns a
    sentence that says what was done. ``is_open``: it shows no values, so that nobody need sign in to see it. ``follows``: it is fetched again when
    the state has changed.
    """

    name: str
    title: str
    show: Show
    actions: Mapping[str, Act] = field(default_factory=dict)
    is_open: bool = False
    follows: bool = True


def _query(table: TableInfo, under: Sequence[Any], prefix: str, reverse: bool) -> tuple[str, list[Any]]:
    """``browse`` in SQL."""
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
        if "_0" in value:  # how SQL has a tuple
            return [_cut(item, longest) for item in value.values()]
        return {name: _cut(item, longest) for name, item in value.items()}
    return value
