"""Draws a series of releases of one plugin version. Each release adds a few random edits to the one before it.

The plugin is a shop. An order gets a price that depends on the release, and a random code. It also adds to a bundled
counter, and sets timers. Everything that it stores is a *fact*, which is a number with a name such as ``field_2``.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import timedelta
from enum import Enum
from random import Random
from types import SimpleNamespace
from typing import Any, Final

from tauraft import fsm
from tauraft.commands import Add
from tauraft.errors import Refused

NAME: Final = "simulator.shop"
SALES: Final = "sales"  # the counter of all prices
EDITS: Final = ("handler", "method", "removed-method", "parameter", "field", "enum-member", "table", "index", "reindex")


@dataclass(frozen=True, slots=True)
class Release:
    """What one release declares. ``indexes`` has the number of groups into which each index divides the orders."""

    edits: tuple[str, ...] = ()
    price: int = 100
    methods: tuple[str, ...] = ("method_0",)
    parameters: tuple[str, ...] = ()
    fields: tuple[str, ...] = ()
    states: int = 1
    tables: tuple[str, ...] = ()
    indexes: Mapping[str, int] = field(default_factory=lambda: {"index_0": 2})

    def build(self, random: Random) -> Any:
        """Return the plugin's module. Its handlers draw from ``random``, so no two calls give the same result."""
        names = {
            **{name: getattr(fsm, name) for name in fsm.__all__},
            **{one.__name__: one for one in (Add, Enum, Refused, dataclass, replace, timedelta)},
            "__name__": __name__,
            "random": random,
        }
        exec(compile(_source(self), f"<{NAME}>", "exec", dont_inherit=True), names)
        return SimpleNamespace(**names)


def draw_releases(random: Random, count: int, kinds: Sequence[str] = EDITS) -> list[Release]:
    """Return the first release and ``count`` later ones, which between them have each of the ``kinds`` of edit."""
    edits = [*kinds, *random.choices(kinds, k=count)]
    random.shuffle(edits)
    releases = [Release()]
    for first in range(count):
        release = replace(releases[-1], edits=tuple(edits[first::count]))
        for number in range(first, len(edits), count):
            release = _edited(release, edits[number], number + 1, random)
        releases.append(release)
    return releases


def _edited(release: Release, edit: str, number: int, random: Random) -> Release:
    match edit:
        case "handler":
            return replace(release, price=release.price + number)
        case "method":
            return replace(release, methods=(*release.methods, f"method_{number}"))
        case "removed-method":
            return replace(release, methods=release.methods[1:])
        case "parameter":
            return replace(release, parameters=(*release.parameters, f"parameter_{number}"))
        case "field":
            return replace(release, fields=(*release.fields, f"field_{number}"))
        case "enum-member":
            return replace(release, states=release.states + 1)
        case "table":
            return replace(release, tables=(*release.tables, f"table_{number}"))
        case "index":
            return replace(release, indexes={**release.indexes, f"index_{number}": 2})
        case "reindex":
            name = random.choice(list(release.indexes))
            return replace(release, indexes={**release.indexes, name: release.indexes[name] + 1})
    raise ValueError(f"an edit must be one of {', '.join(EDITS)}, got {edit!r}")


def _source(release: Release) -> str:
    indexed = " + ".join(["order.touches", *(f"order.{name}" for name in release.fields)])
    index = 'Index[tuple[int, int], str, Order] = Index("orders", lambda order: (order.code % {}, {}))'
    declarations = [
        *(f"{name}: Table[str, int]" for name in release.tables),
        *(f"{name}: {index.format(groups, indexed)}" for name, groups in release.indexes.items()),
    ]
    return _SHOP.format(
        release=release,
        name=NAME,
        sales=SALES,
        indexed=indexed,
        states="; ".join(f"STATE_{number} = {number}" for number in range(release.states)),
        fields="; ".join(f"{name}: int = 0" for name in release.fields),
        declarations="; ".join(declarations),
        parameters="".join(f", {name}: int = 0" for name in release.parameters),
        class_parameters="".join(f"; {name}: int = 0" for name in release.parameters),
        arguments=", ".join(f"{name}={name}" for name in release.parameters),
        methods="".join(_METHOD.format(method=name) for name in release.methods),
    )


_SHOP: Final = """
class State(Enum):
    {states}

@dataclass(frozen=True)
class Order:
    price: int
    code: int
    state: State
    touches: int
    text: bytes
    {fields}

@dataclass(frozen=True)
class AwaitParcel(Command[int], fsm={name!r}):
    name: str{class_parameters}

class Shop(FSM, name={name!r}):
    orders: Table[str, Order]
    notes: Table[tuple[str, str], int]
    fired: Table[tuple[str, str], int]
    waiters: Table[tuple[str, int], Ticket[int]]
    ended: Table[int, int]
    {declarations}

    @applies
    def order(self, context: Context, name: str, text: bytes{parameters}) -> dict[str, int]:
        if name in self.orders:
            raise AssertionError("an order ran twice")
        fields = [random.randrange(1, 1000) for _ in {release.fields}]
        state = State(random.choice((0, {release.states} - 1)))
        self.orders[name] = Order({release.price}, random.getrandbits(30), state, 0, text, *fields)
        for table in {release.tables}:
            getattr(self, table)[name] = random.randrange(1, 1000)
        for parameter, value in dict({arguments}).items():
            self.notes[name, parameter] = value
        context.run(Add({sales!r}, {release.price}))
        for method in ("ship", *{release.methods}[-1:]):
            self.notes[name, "timer of " + method] = 1
            delay = timedelta(seconds=random.choice((0.02, 0.5, 5)) * random.random())
            context.schedule(name + method, delay, getattr(Shop, method)(name, True))
        return self._facts(name)

    @applies
    def touch(self, context: Context, name: str) -> Order:
        order = self.orders[name] = replace(self.orders[name], touches=self.orders[name].touches + 1)
        return order

    @applies
    def ship(self, context: Context, name: str, is_timer: bool) -> None:
        self.fired[name, "ship"] = self.fired.get((name, "ship"), 0) + 1
        code = self.notes[name, "parcel"] = random.getrandbits(30)
        for key, ticket in list(self.waiters.under(name)):
            del self.waiters[key]
            context.answer(ticket, code)

    @applies(AwaitParcel)
    def await_parcel(self, command: AwaitParcel, context: Context) -> Ticket[int]:
        ticket, name = context.wait(AwaitParcel), command.name
        if (name, "parcel") in self.notes:
            context.answer(ticket, self.notes[name, "parcel"])
        else:
            self.waiters[name, ticket.revision] = ticket
        return ticket

    @withdraws(AwaitParcel)
    def stop_waiting(self, command: AwaitParcel, ticket: Ticket[int], context: Context) -> None:
        self.waiters.pop((command.name, ticket.revision), None)

    @session_ended
    def note_end(self, session: int, context: Context) -> None:
        self.ended[session] = random.getrandbits(30)

    @answers
    def facts(self, name: str) -> dict[str, int]:
        return self._facts(name) if name in self.orders else {{}}

    @answers
    def everything(self) -> dict[str, dict[str, int]]:
        return {{name: self._facts(name) for name in self.orders}}

    @answers
    def waiting(self) -> int:
        return len(self.waiters)

    @answers
    def look_up(self, index: str, group: int, scans: bool) -> tuple[int, list[str], list[str]]:
        return self._look_up(index, group, scans)

    @applies
    def audit(self, context: Context, index: str, group: int, scans: bool) -> tuple[int, list[str], list[str]]:
        return self._look_up(index, group, scans)

    def _look_up(self, index, group, scans):
        if (groups := {release.indexes}.get(index)) is None:
            raise Refused("no-index", "this release lacks the index")
        found = [name for name, _ in getattr(self, index).under(group % groups)]
        if not scans:
            return groups, found, found
        scanned = [({indexed}, name) for name, order in self.orders.items() if order.code % groups == group % groups]
        return groups, found, [name for _, name in sorted(scanned)]

    def _facts(self, name):
        order = self.orders[name]
        facts = {{field: getattr(order, field) for field in ("price", "code", "touches", *{release.fields})}}
        facts.update(state=order.state.value, text=sum(order.text))
        facts.update({{table: getattr(self, table).get(name, 0) for table in {release.tables}}})
        facts.update({{note: value for (_, note), value in self.notes.under(name)}})
        facts.update({{"calls of " + method: count for (_, method), count in self.fired.under(name)}})
        return facts
{methods}"""
_METHOD: Final = """
    @applies
    def {method}(self, context: Context, name: str, is_timer: bool) -> int:
        if is_timer:
            self.fired[name, "{method}"] = self.fired.get((name, "{method}"), 0) + 1
            return 0
        return self.notes.setdefault((name, "{method}"), random.getrandbits(30))
"""
