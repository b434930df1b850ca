"""What a page of the console consists of. Data; ``html.py`` makes HTML of it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import field
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Literal, TypeAlias
from uuid import UUID

from tauraft.records import dataclass

Tone: TypeAlias = Literal["plain", "good", "warning", "bad"]


@dataclass(frozen=True, slots=True)
class Link:
    """To another page of the console: ``Link("nightly", "locks", {"name": "nightly"})``. A view of the past stays there."""

    text: str
    page: str
    parameters: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Badge:
    """A word that should catch the eye."""

    text: str
    tone: Tone = "plain"


@dataclass(frozen=True, slots=True)
class Since:
    """A moment, shown as the time that has passed since; it goes on counting. In the future: the time until then."""

    moment: datetime


@dataclass(frozen=True, slots=True)
class Field:
    """Something to fill in."""

    name: str
    label: str
    value: str = ""
    kind: Literal["text", "number"] = "text"


@dataclass(frozen=True, slots=True)
class Form:
    """A button that changes something: the page's action with that name is called. Only operators see it.

    ``hidden``: sent with what is filled in. ``is_grave``: it takes something from somebody.
    """

    action: str
    button: str
    fields: Sequence[Field] = ()
    hidden: Mapping[str, str] = field(default_factory=dict)
    is_grave: bool = False


Cell: TypeAlias = (
    Link
    | Badge
    | Since
    | Form
    | datetime
    | date
    | time
    | timedelta
    | Decimal
    | UUID
    | str
    | bytes
    | int
    | float
    | bool
    | Mapping[str, object]
    | Sequence[object]
    | None
)


@dataclass(frozen=True, slots=True)
class Heading:
    text: str


@dataclass(frozen=True, slots=True)
class Note:
    """A sentence. ``advice``: what to do about it."""

    text: str
    tone: Tone = "plain"
    advice: str = ""


@dataclass(frozen=True, slots=True)
class Facts:
    """Names and values of one thing."""

    items: Sequence[tuple[str, Cell]]


@dataclass(frozen=True, slots=True)
class Grid:
    """Rows with the same columns. ``more``: the cursor of the next page, as ``Listing.more`` has it. ``empty``: said when there are none."""

    columns: Sequence[str]
    rows: Sequence[Sequence[Cell]]
    more: str | None = None
    empty: str = "There are none."


@dataclass(frozen=True, slots=True)
class Search:
    """Something to ask the page for: by default the beginning of a name, which it gets as ``view.search``. ``is_long``: several lines."""

    label: str
    parameter: str = "search"
    is_long: bool = False


@dataclass(frozen=True, slots=True)
class Plot:
    """Lines over time: for each label its points, in order."""

    title: str
    lines: Mapping[str, Sequence[tuple[datetime, float]]]


@dataclass(frozen=True, slots=True)
class Span:
    """A bar of a timeline. ``end`` None: it goes on."""

    label: str
    start: datetime
    end: datetime | None
    text: str = ""


@dataclass(frozen=True, slots=True)
class Timeline:
    """Who had something, and when."""

    spans: Sequence[Span]


@dataclass(frozen=True, slots=True)
class Later:
    """A part of the page that takes long. It is asked for once the rest is there: the page's function gets its name as ``view.part``."""

    title: str
    part: str


Block: TypeAlias = Heading | Note | Facts | Grid | Search | Plot | Timeline | Form | Later
