"""Provides a third-party plugin that is deterministic, but whose results could depend on the process if tauraft let them.

It rewrites rows with the same objects, which a machine that was loaded from a snapshot does not have. It stores floats
for which equality and encoding disagree. It answers with sets and dicts in hash order. The text of its refusals depends
on the interpreter's Unicode tables and on the hash seed. All of this is allowed from cluster level 4 on.
"""

from __future__ import annotations

from collections.abc import Mapping
from decimal import Decimal
from string import ascii_lowercase
from typing import Any, Final

from tauraft.errors import Refused
from tauraft.fsm import FSM, Command, Context, Table, Ticket, applies, session_ended, withdraws
from tauraft.records import dataclass

NAME: Final = "simulator.awkward"


@dataclass(frozen=True, slots=True)
class Health:
    state: str
    load: float


HEALTHY: Final = Health("up", 0.5)


@dataclass(frozen=True, slots=True)
class MarkUp(Command[int], fsm=NAME):
    """Writes the same constants for each of the first ``hosts`` hosts, and returns the number of hosts."""

    hosts: int


@dataclass(frozen=True, slots=True)
class Measure(Command[dict[str, float]], fsm=NAME):
    """Stores ``value``, and returns the previous and the new value."""

    name: str
    value: float


@dataclass(frozen=True, slots=True)
class Swap(Command[None], fsm=NAME):
    """Exchanges two measurements, which may be equal or the same object."""

    name: str
    other: str


@dataclass(frozen=True, slots=True)
class Tag(Command[tuple[frozenset[str], Mapping[str, int]]], fsm=NAME):
    """Adds tags to a name, and returns all its tags as a set and as a mapping that was built in hash order."""

    name: str
    tags: frozenset[str]


@dataclass(frozen=True, slots=True)
class Multiply(Command[tuple[int, Decimal]], fsm=NAME):
    """Multiplies a stored number, and returns the product. This fails if the product does not fit 64 bits."""

    name: str
    factor: int


@dataclass(frozen=True, slots=True)
class Nest(Command[Any], fsm=NAME):
    """Returns ``value`` inside ``depth`` containers, which it builds by recursion. Both can exceed a limit."""

    value: Any
    depth: int


@dataclass(frozen=True, slots=True)
class Object(Command[None], fsm=NAME):
    """Is always refused, after it has changed a row. It also refuses the callers that wait in ``Listen``."""

    name: str
    tags: frozenset[str]
    to_listeners: bool = False


@dataclass(frozen=True, slots=True)
class Listen(Command[None], fsm=NAME):
    """Waits until an ``Object`` with ``to_listeners`` refuses it."""


class Objection(Refused):
    def __init__(self, name: str, tags: frozenset[str]) -> None:
        super().__init__(
            "objection",
            f"{name!r} ({name.upper()}) objects to {set(ascii_lowercase) | tags}",
            name=name,
            tags=set(tags),
        )


class Awkward(FSM, name=NAME, version=1):
    status: Table[int, str]
    health: Table[int, Health]
    measured: Table[str, float]
    tagged: Table[str, frozenset[str]]
    products: Table[str, int]
    listeners: Table[tuple[int, int], Ticket[None]]

    @applies(MarkUp)
    def mark_up(self, command: MarkUp, context: Context) -> int:
        for host in range(command.hosts):
            self.status[host] = "up"
        self.health[0] = HEALTHY
        return len(self.status)

    @session_ended
    def mark_up_again(self, session: int, context: Context) -> None:
        if 0 in self.health:
            self.health[0] = HEALTHY

    @applies(Measure)
    def measure(self, command: Measure, context: Context) -> dict[str, float]:
        before = self.measured.get(command.name, -0.0)
        self.measured[command.name] = command.value
        return {"before": before, command.name: command.value}

    @applies(Swap)
    def swap(self, command: Swap, context: Context) -> None:
        measured = self.measured
        measured[command.name], measured[command.other] = (
            measured.get(command.other, 0.0),
            measured.get(command.name, 0.0),
        )

    @applies(Tag)
    def tag(self, command: Tag, context: Context) -> tuple[frozenset[str], Mapping[str, int]]:
        tags = self.tagged[command.name] = self.tagged.get(command.name, frozenset()) | command.tags
        return tags, {tag: len(tag) for tag in tags}

    @applies(Multiply)
    def multiply(self, command: Multiply, context: Context) -> tuple[int, Decimal]:
        product = self.products[command.name] = (self.products.get(command.name) or 1) * command.factor
        return product, Decimal(product**3)

    @applies(Nest)
    def nest(self, command: Nest, context: Context) -> Any:
        return _nested(command.value, command.depth)

    @applies(Object)
    def object_to(self, command: Object, context: Context) -> None:
        self.products[command.name] = 1
        if not command.to_listeners:
            raise Objection(command.name, command.tags)
        for place, ticket in list(self.listeners.items()):
            del self.listeners[place]
            context.answer(ticket, Objection(command.name, command.tags))

    @applies(Listen)
    def listen(self, command: Listen, context: Context) -> Ticket[None]:
        ticket = context.wait(Listen)
        self.listeners[ticket.session, ticket.sequence] = ticket
        return ticket

    @withdraws(Listen)
    def stop_listening(self, command: Listen, ticket: Ticket[None], context: Context) -> None:
        self.listeners.pop((ticket.session, ticket.sequence), None)


def _nested(value: Any, depth: int) -> Any:
    if depth <= 0:
        return value
    inner = _nested(value, depth - 1)
    return (inner,) if depth % 2 else {"in": inner}
