"""Generates type expressions, field names and edge values, and builds a small plugin around each type.

Nothing here reads tauraft's schema. The generator and the comparisons are an independent statement of what a plugin's
author may expect.
"""

import dataclasses
import json
import math
import operator
import re
import typing
from base64 import b64decode
from collections.abc import Callable, Mapping, Sequence, Set
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import ROUND_HALF_UP, Context, Decimal
from enum import Enum, Flag, IntEnum, IntFlag, StrEnum
from fractions import Fraction
from functools import reduce
from random import Random
from types import new_class
from typing import Annotated, Any, Generic, Literal, NewType, TypeAliasType, TypeVar
from uuid import UUID

from tauraft.fsm import FSM, Command, Query, Table, answers, applies, register_type

T = TypeVar("T")

NAMES = """
    amount owner select from_ order group table end null true at key value Key VALUE key_0 value_key k v type view
    revision self cls fsm tag declares name Name NAME größe GRÖSSE é É 名前 _ _0 _hidden __secret __dunder__ rowid
    fields items pack result other tables version upgrade
""".split()  # noqa: SIM905

TEXTS = [
    "",
    "a",
    "A",
    "null",
    "NULL",
    "1",
    "ü名😀",
    "it's",
    '"q"',
    "a\tb\nc\r",
    "\0",
    "\\x41",
    "\\b64:QQ==",
    "%s {0}",
    " ",
]
SCALARS = {
    None: [None],
    bool: [False, True],
    int: [0, 1, -1, 2**53 + 1, 2**63 - 1, -(2**63)],
    float: [0.0, -0.0, 1.0, 0.1, 5e-324, 1.7976931348623157e308, math.inf, -math.inf, math.nan],
    str: TEXTS,
    bytes: [b"", b"a", b"\0\xff", b"\\x41", b"\\b64:QQ==", b"'\"", bytes(range(256)), b"\xfe" * 17_000],
    datetime: [
        datetime.min.replace(tzinfo=UTC),
        datetime.max.replace(tzinfo=UTC),
        datetime(1969, 12, 31, 23, 59, 59, 999_999, UTC),
        datetime(2024, 2, 29, 1, 30, tzinfo=timezone(timedelta(hours=5, minutes=45))),
    ],
    date: [date.min, date.max, date(1582, 10, 10), date(2024, 2, 29)],
    time: [time.min, time.max, time(12, 0, 0, 1)],
    timedelta: [timedelta(0), timedelta(microseconds=-1), timedelta(days=45, seconds=1), timedelta.max, timedelta.min],
    Decimal: [
        Decimal(text) for text in ("0", "-0", "1", "1.00", "-19.99", "1E+3", "1E-18", "1E-30", "9" * 20, "1E+30")
    ],
    UUID: [UUID(int=0), UUID(int=2**127), UUID(int=2**128 - 1), UUID("12345678-1234-5678-1234-567812345678")],
    Any: [None, True, 1, -0.0, "1", b"\xff", (), (1, ("a", None)), {"b": 1, "a": {"": ()}}],
}
UNSUPPORTED = [complex, object, bytearray, set[int], tuple, dict, type[int], Callable[[], int], T]


@dataclass(frozen=True, order=True)
class Box(Generic[T]):
    content: T


class Sealed:
    """The base of the classes that are given to ``register_type``."""

    def __init__(self, content):
        self.content = content

    def __eq__(self, other):
        return type(other) is type(self) and canonical(self) == canonical(other)

    def __hash__(self):
        return hash(type(self))

    def __repr__(self):
        return f"{type(self).__name__}({self.content!r})"


@dataclass(frozen=True)
class Type:
    """An annotation, its source text for failure messages, and a function that draws one of its values."""

    hint: Any
    text: str
    draw: Callable[[], Any]


class Generator:
    def __init__(self, seed):
        self.random = Random(seed)
        self._prefix, self._count = f"S{seed}", 0

    def new_name(self, kind):
        self._count += 1
        return f"{self._prefix}{kind}{self._count}"

    def type(self, depth):
        leaves = [self.scalar] * 12 + [self.enum, self.enum, self.literal]
        wrappers = [self.optional, self.union, self.union, self.record, self.record, self.fixed_tuple, self.collection]
        wrappers += [self.collection, self.mapping, self.renamed, self.box, self.custom]
        if self.random.random() < 0.01:
            hint = self.random.choice(UNSUPPORTED)
            return Type(hint, repr(hint), lambda: 1j)
        if depth and self.random.random() < 0.75:
            return self.random.choice(wrappers)(depth - 1)
        return self.random.choice(leaves)()

    def _one_of(self, hint, text, values):
        return Type(hint, text, lambda: self.random.choice(values))

    def _some(self, item):
        return [item.draw() for _ in range(self.random.randint(0, 3))]

    def scalar(self):
        hint = self.random.choice(list(SCALARS))
        return self._one_of(hint, getattr(hint, "__name__", "None"), SCALARS[hint])

    def enum(self):
        base, values = self.random.choice(
            [
                (Enum, ["red", "RED", ""]),
                (Enum, [0, 1, 1]),
                (Enum, [1, "1", None, 0.5, b"\xff"]),
                (Enum, [None, "a"]),
                (Enum, [(1, 2), (3, 4)]),
                (IntEnum, [-1, 0, 2**63 - 1]),
                (StrEnum, ["it's", "null"]),
                (Flag, [1, 2, 4]),
                (IntFlag, [1, 2**40]),
            ]
        )
        kind = base(self.new_name("Enum"), {f"M{place}": value for place, value in enumerate(values)})
        members = [*kind, kind(0), reduce(operator.or_, kind)] if issubclass(kind, Flag) else list(kind)
        return self._one_of(kind, f"{base.__name__}{values}", members)

    def literal(self):
        values = self.random.sample([0, 1, True, "a", "", b"a", None, self.enum().draw()], self.random.randint(1, 3))
        return self._one_of(Literal[tuple(values)], f"Literal{values}", values)

    def optional(self, depth):
        return self._union([self.type(depth), self._one_of(None, "None", [None])])

    def union(self, depth):
        make = self.random.choice([self.type, self.type, self.record])
        return self._union([make(depth) for _ in range(self.random.randint(2, 3))])

    def _union(self, members):
        hint = typing.Union[tuple(member.hint for member in members)]  # noqa: UP007
        return Type(hint, f"({' | '.join(one.text for one in members)})", lambda: self.random.choice(members).draw())

    def fixed_tuple(self, depth):
        parts = [self.type(depth) for _ in range(self.random.choice([0, 1, 2, 2, 3]))]
        text = f"tuple[{', '.join(part.text for part in parts)}]"
        return Type(tuple[tuple(part.hint for part in parts)], text, lambda: tuple(part.draw() for part in parts))

    def collection(self, depth):
        item = self.type(depth)
        origin, make = self.random.choice(
            [(tuple, tuple), (tuple, tuple), (Sequence, tuple), (list, list), (frozenset, frozenset), (Set, frozenset)]
        )
        hint = tuple[item.hint, ...] if origin is tuple else origin[item.hint]
        return Type(hint, f"{origin.__name__}[{item.text}, ...]", lambda: make(self._some(item)))

    def mapping(self, depth):
        key = self.random.choice([self._one_of(str, "str", TEXTS), self.scalar(), self.type(depth)])
        item, origin = self.type(depth), self.random.choice([Mapping, Mapping, Mapping, dict])
        text = f"{origin.__name__}[{key.text}, {item.text}]"
        return Type(origin[key.hint, item.hint], text, lambda: {one: item.draw() for one in self._some(key)})

    def renamed(self, depth):
        inner, name = self.type(depth), self.new_name("Alias")
        how, hint = self.random.choice(
            [
                ("NewType", NewType(name, inner.hint)),
                ("alias", TypeAliasType(name, inner.hint)),
                ("generic alias", TypeAliasType(name, T, type_params=(T,))[inner.hint]),
                ("Annotated", Annotated[inner.hint, "a note"]),
            ]
        )
        return Type(hint, f"{how}({inner.text})", inner.draw)

    def box(self, depth):
        inner = self.type(depth)
        return Type(Box[inner.hint], f"Box[{inner.text}]", lambda: Box(inner.draw()))

    def custom(self, depth):
        stored, kind = self.type(depth), type(self.new_name("Sealed"), (Sealed,), {})
        try:
            register_type(
                kind, name=f"test.{kind.__name__}", stored_as=stored.hint, encode=lambda one: one.content, decode=kind
            )
        except TypeError:
            pass  # the class stays unregistered, so a field of this type must be refused
        return Type(kind, f"registered({stored.text})", lambda: kind(stored.draw()))

    def record(self, depth):
        return self.record_of(self.fields(depth))

    def fields(self, depth):
        """Return a list of (name, type, default). The fields that have a default come last."""
        fields = []
        names = self.random.choice(
            [NAMES] * 5 + [["name", "Name", "NAME"], ["é", "É", "key"], ["key", "Key", "value_key"]]
        )
        for name in self.random.sample(names, self.random.choice([0, 1, 1, 1, 2, 2, 2, 3, 3])):
            one, default = self.type(depth), dataclasses.MISSING
            if self.random.random() < 0.3:
                try:
                    hash(value := one.draw())
                    default = value
                except TypeError:
                    pass  # dataclasses refuses mutable defaults
            fields.append((name, one, default))
        return sorted(fields, key=lambda one: one[2] is not dataclasses.MISSING)

    def record_of(self, fields, bases=()):
        options = {
            option: self.random.random() < odds for option, odds in [("slots", 0.5), ("kw_only", 0.2), ("order", 0.8)]
        }
        options["slots"] &= not any(name.startswith("__") for name, _, _ in fields)  # Python would mangle the slot
        declared = [(name, one.hint, field(default=default)) for name, one, default in fields]
        kind = make_dataclass(self.new_name("Record"), declared, bases=bases, frozen=True, **options)
        listed = [
            f"{name}: {one.text}" + ("" if default is dataclasses.MISSING else f" = {default!r:.40}")
            for name, one, default in fields
        ]
        return Type(kind, f"{{{', '.join(listed)}}}", lambda: kind(**{name: one.draw() for name, one, _ in fields}))


class Case:
    """One generated type, and a plugin whose command ``Put`` carries it, stores it and answers with it.

    The type's ``place`` is one of these:

    - ``fields``: it is a dataclass, and the command has the same fields. It is the table's row.
    - ``message``: the same, but nothing is stored, so mutable types are allowed.
    - ``row`` or ``key``: it is the command's one field, and the row or the key of the table.
    """

    def __init__(self, generator):
        random = generator.random
        self.place = random.choice(["fields", "fields", "fields", "message", "row", "row", "key", "key"])
        self.fsm_name, self.table = f"generated.{generator.new_name('case').lower()}", random.choice(NAMES)
        if self.place in ("fields", "message"):
            self.fields = generator.fields(depth=2)
            self.type = generator.record_of(self.fields)
        else:
            self.type = generator.type(depth=random.randint(0, 1) if self.place == "key" else 3)
            self.fields = [(random.choice(NAMES), self.type, dataclasses.MISSING)]
        self.put = generator.record_of(self.fields, (self._base(Command[self.type.hint], "Put"),)).hint
        self.get = make_dataclass("Get", [], bases=(self._base(Query[tuple[self.type.hint, ...]], "Get"),), frozen=True)

    def __repr__(self):
        return f"{self.fsm_name}: {self.place} of table {self.table}, {self.fields and self.fields[0][0]}: {self.type.text}"

    def _base(self, base, tag):
        return new_class(f"{tag}Base", (base,), {"fsm": self.fsm_name, "tag": tag})

    @property
    def table_hints(self):
        return {"key": (self.type.hint, int), "message": (int, int)}.get(self.place, (int, self.type.hint))

    def define(self):
        """Create the state machine's class, which raises ``TypeError`` if a type is refused."""

        @applies(self.put)
        def handle_put(fsm, command, context):
            table, values = getattr(fsm, self.table), {name: getattr(command, name) for name, _, _ in self.fields}
            value = self.type.hint(**values) if self.place in ("fields", "message") else values.popitem()[1]
            table.update(self.rows([value], first=len(table)))
            return value

        @answers(self.get)
        def handle_get(fsm, query):
            return tuple(key if self.place == "key" else row for key, row in getattr(fsm, self.table).items())

        body = {"__annotations__": {self.table: Table[self.table_hints]}, "put": handle_put, "get": handle_get}
        return new_class("Generated", (FSM,), {"name": self.fsm_name}, lambda namespace: namespace.update(body))

    def draw_values(self):
        values = [self.type.draw() for _ in range(4)]
        return sorted(set(values)) if self.place == "key" else values

    def command(self, value):
        if self.place in ("fields", "message"):
            return self.put(**{name: getattr(value, name) for name, _, _ in self.fields})
        return self.put(**{self.fields[0][0]: value})

    def rows(self, values, first=0):
        """Return the (key, row) pairs that the table holds after these values were put."""
        numbered = [] if self.place == "message" else list(enumerate(values, first))
        return [(value, number) for number, value in numbered] if self.place == "key" else numbered


def canonical(value):
    """Return a form that is equal only for indistinguishable values.

    It differs for 1 and True, for 0.0 and -0.0, and for the decimals 1.0 and 1.00.
    """
    if isinstance(value, Sealed):
        return type(value).__name__, canonical(value.content)
    if dataclasses.is_dataclass(value):
        return type(value).__name__, [canonical(getattr(value, one.name)) for one in dataclasses.fields(value)]
    if isinstance(value, tuple | list):
        return type(value).__name__, [canonical(item) for item in value]
    if isinstance(value, Mapping | frozenset):
        is_mapping = isinstance(value, Mapping)
        return is_mapping, sorted(map(canonical, value.items() if is_mapping else value), key=repr)
    return repr(value.astimezone(UTC) if isinstance(value, datetime) else value)  # datetimes arrive in UTC


def shows(cell, value, *, is_json=False):
    """Check that a cell of an SQL result, or a part of a parsed JSON document, represents ``value``."""
    if isinstance(value, Sealed):
        return shows(cell, value.content, is_json=is_json)
    if isinstance(value, Enum):
        return shows(cell, value.value, is_json=is_json)
    if _shows_directly(cell, value, is_json):
        return True
    if is_json:  # a member of a union may be wrapped with the name of its type
        return type(cell) is dict and list(cell) == ["type", "value"] and shows(cell["value"], value, is_json=True)
    try:  # a type without a counterpart in SQL is JSON
        return shows(json.loads(cell), value, is_json=True)
    except TypeError, ValueError:
        return False


def _shows_directly(cell, value, is_json):
    def all_show(cells, values):
        return len(cells) == len(values) and all(
            shows(*pair, is_json=is_json) for pair in zip(cells, values, strict=True)
        )

    def show_in_any_order(cells, values, check):
        return len(cells) == len(values) and all(any(check(one, wanted) for one in cells) for wanted in values)

    if dataclasses.is_dataclass(value):
        names = [one.name for one in dataclasses.fields(value)]
        return (
            type(cell) is dict and list(cell) == names and all_show(cell.values(), [getattr(value, n) for n in names])
        )
    if isinstance(value, tuple | list):
        return type(cell) in (dict, list) and all_show(cell.values() if type(cell) is dict else cell, value)
    if isinstance(value, frozenset):
        return type(cell) is list and show_in_any_order(cell, value, lambda one, wanted: all_show([one], [wanted]))
    if isinstance(value, Mapping):
        if type(cell) is list:  # pairs, where SQL's MAP cannot have such keys
            return show_in_any_order(cell, value.items(), lambda pair, wanted: all_show([pair], [wanted]))
        wanted = [(str(key) if is_json else key, item) for key, item in value.items()]
        return type(cell) is dict and show_in_any_order(cell.items(), wanted, all_show)
    if is_json and type(cell) is str and type(value) in _FROM_JSON:
        try:
            return canonical(_FROM_JSON[type(value)](cell)) == canonical(value)
        except ArithmeticError, TypeError, ValueError:
            return False
    if type(value) is Decimal and not is_json:  # DECIMAL(38,18) rounds, and is NULL where the value does not fit
        if abs(Fraction(value)) >= 10**20:
            return cell is None
        return type(cell) is Decimal and cell == value.quantize(Decimal("1E-18"), context=Context(38, ROUND_HALF_UP))
    return canonical(cell) == canonical(value)


def _bytes_from_json(text):
    if text.startswith("\\b64:"):
        return b64decode(text[5:])
    return re.sub(rb"\\x(..)", lambda found: bytes.fromhex(found[1].decode()), text.encode())


def _timedelta_from_json(text):
    words = text.split()
    return timedelta(**{unit: int(number) for number, unit in zip(words[::2], words[1::2], strict=True)})


_FROM_JSON = {
    float: float,
    bytes: _bytes_from_json,
    datetime: datetime.fromisoformat,
    date: date.fromisoformat,
    time: time.fromisoformat,
    timedelta: _timedelta_from_json,
    Decimal: Decimal,
    UUID: UUID,
}
