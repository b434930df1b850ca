"""Pagination for commands that list things: the options ``--limit`` and ``--cursor``.

Without ``--limit``, only the first ``ON_A_TERMINAL`` items are printed on a terminal. All items are printed to a pipe
or with ``--json``.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field as field_of
from functools import wraps
from typing import TYPE_CHECKING, Any, Concatenate, Final, Generic, TypeAlias, TypeVar

import click

from tauraft.cli.output import print_notice
from tauraft.cli.target import Reader, Target, pass_target

if TYPE_CHECKING:
    from tauraft.facade._blocking.cluster import Client

T = TypeVar("T")

ON_A_TERMINAL: Final = 100
PAGE_SIZE: Final = 500

# Takes a cursor (empty at the start) and a page size. Returns a page and the next cursor, which is None at the end.
Fetch: TypeAlias = Callable[[str, int], tuple[Sequence[T], str | None]]


@dataclass(frozen=True, slots=True)
class Listing(Generic[T]):
    """What a ``paginated`` command lists.

    ``fetch`` reads one page of items. With ``--json``, the items are converted by ``as_json`` and printed in the field
    named ``field``, beside the fields in ``others``. Otherwise ``as_text`` makes one line of each, and ``empty`` is
    printed if there are none.
    """

    field: str
    fetch: Fetch[T]
    as_json: Callable[[T], Any]
    as_text: Callable[[T], str]
    empty: str
    others: Mapping[str, Any] = field_of(default_factory=dict)


def paginated[**P](function: Callable[Concatenate[Client, P], Listing[Any]]) -> Callable[..., int | None]:
    """Like ``pass_client``, for a command that returns a ``Listing``. Adds the options ``--limit`` and ``--cursor``."""
    return _paginated(function, lambda target: target.client())


def paginated_reader[**P](function: Callable[Concatenate[Reader, P], Listing[Any]]) -> Callable[..., int | None]:
    """Like ``paginated``, but pass the command a ``Reader`` instead of a client."""
    return _paginated(function, Target.reader)


def _paginated[T, **P](
    function: Callable[Concatenate[T, P], Listing[Any]], connect: Callable[[Target], AbstractContextManager[T]]
) -> Callable[..., int | None]:
    @click.option(
        "--limit", type=click.IntRange(1), default=None, help="List at most this many; 100 by default on a terminal."
    )
    @click.option("--cursor", default="", help="Continue after the cursor that the previous list printed.")
    @pass_target
    @wraps(function)
    def command(target: Target, /, limit: int | None, cursor: str, *arguments: Any, **options: Any) -> None:
        if limit is None and is_terminal() and not target.as_json:
            limit = ON_A_TERMINAL
        with connect(target) as source:
            wanted = function(source, *arguments, **options)
            found, rest = fetch_all(wanted.fetch, limit, cursor)
        value = {**wanted.others, wanted.field: [wanted.as_json(one) for one in found]}
        text = "\n".join(map(wanted.as_text, found)) or wanted.empty
        target.show(value if rest is None else value | {"cursor": rest}, text)
        if rest is not None and not target.as_json:
            print_notice(f"there are more: continue with --cursor {rest!r}, or raise --limit")

    return command


def is_terminal() -> bool:
    return sys.stdout.isatty()


def fetch_all[T](fetch: Fetch[T], limit: int | None = None, cursor: str = "") -> tuple[list[T], str | None]:
    """Read up to ``limit`` items after ``cursor``. Return them and the next cursor, which is None at the end."""
    found: list[T] = []
    after: str | None = cursor
    while after is not None and (limit is None or len(found) < limit):
        page, after = fetch(after, PAGE_SIZE if limit is None else min(PAGE_SIZE, limit - len(found)))
        found += page
    if after is not None and not fetch(after, 1)[0]:
        after = None
    return found, after


def fetch_rows(client: Client | Reader, table: str, **options: Any) -> Fetch[Mapping[str, Any]]:
    """Return a ``Fetch`` for the rows of a table. ``table`` and ``options`` are passed to ``client.browse``."""

    def fetch(cursor: str, most: int) -> tuple[Sequence[Mapping[str, Any]], str | None]:
        page = client.browse(table, limit=most, cursor=cursor or None, **options)
        return page, page.cursor

    return fetch


def fetch_by_name[T](query: Callable[[str, int], Sequence[T]]) -> Fetch[T]:
    """Return a ``Fetch`` for ``query(after, limit)``, which returns items sorted by their attribute ``name``."""

    def fetch(after: str, most: int) -> tuple[Sequence[T], str | None]:
        page: Sequence[Any] = query(after, most)
        return page, None if len(page) < most else page[-1].name

    return fetch
