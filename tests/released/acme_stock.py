"""A third-party plugin in two versions, written for 0.5.0, with a migration, indexes, typed calls and decimals.

Released code has run this plugin to write the data directories and the log in this folder. Do not change what it
stores, answers or raises: it stands for a package that users have installed and that tauraft must keep running.
"""

from __future__ import annotations

import decimal
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import Final

from tauraft import hookimpl
from tauraft.commands import Put
from tauraft.fsm import FSM, Command, Context, Index, Query, QueryContext, Table, answers, applies, migrates

STOCK: Final = "acme.stock"
SHELVES: Final = 10


@dataclass(frozen=True, slots=True)
class Article:
    count: int
    label: str


@dataclass(frozen=True, slots=True)
class Fill(Command[None], fsm=STOCK):
    """Create the articles from ``first`` up to ``end``. The count of each equals its number."""

    first: int
    end: int


@dataclass(frozen=True, slots=True)
class Add(Command[int], fsm=STOCK):
    article: int


@dataclass(frozen=True, slots=True)
class Reorder(Command[str], fsm=STOCK):
    """Add to an article after a second, write a key, and answer with a price that depends on the decimal context."""

    article: int


@dataclass(frozen=True, slots=True)
class Relabel(Command[None], fsm=STOCK):
    article: int
    label: str


@dataclass(frozen=True, slots=True)
class ListShelf(Query[dict[int, Article]], fsm=STOCK):
    shelf: int


class Reordering:
    @applies(Reorder)
    def reorder(self, command: Reorder, context: Context) -> str:
        context.schedule(str(command.article), timedelta(seconds=1), Add(command.article))
        context.run(Put("reordered", b"%d" % command.article))
        return str(decimal.Decimal(command.article) / 7)


class Stock1(Reordering, FSM, name=STOCK, version=1):
    counts: Table[int, int]

    @applies(Fill)
    def fill(self, command: Fill, context: Context) -> None:
        for number in range(command.first, command.end):
            self.counts[number] = number

    @applies(Add)
    def add(self, command: Add, context: Context) -> int:
        self.counts[command.article] += 1
        return self.counts[command.article]


class Stock2(Reordering, FSM, name=STOCK, version=2):
    articles: Table[int, Article]
    by_label: Index[str, int, Article] = Index("articles", lambda article: article.label, unique=True)
    by_shelf: Index[int, int, Article] = Index("articles", lambda article: article.count % SHELVES)

    @migrates(Stock1, "counts", into="articles")
    def label(self, number: int, count: int, context: QueryContext) -> tuple[int, Article]:
        return number, Article(count, f"#{number}")

    @applies(Add)
    def add(self, command: Add, context: Context) -> int:
        article = self.articles[command.article]
        self.articles[command.article] = replace(article, count=article.count + 1)
        return article.count + 1

    @applies(Relabel)
    def relabel(self, command: Relabel, context: Context) -> None:
        self.articles[command.article] = replace(self.articles[command.article], label=command.label)

    @answers(ListShelf)
    def list_shelf(self, query: ListShelf) -> dict[int, Article]:
        return dict(self.by_shelf.find(query.shelf))


@hookimpl
def tauraft_fsms() -> list[type[FSM]]:
    return [Stock1, Stock2]
