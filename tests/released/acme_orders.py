"""A third-party plugin, written by the manual of c2bb2a7, that uses enums, defaults, waits, timers and its own errors.

Released code has run this plugin to write the data directories and the log in this folder. Do not change what it
stores, answers or raises: it stands for a package that users have installed and that tauraft must keep running.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from datetime import datetime
from enum import Enum, IntEnum
from typing import ClassVar, Final, Literal

from tauraft import hookimpl
from tauraft.errors import Refused
from tauraft.fsm import FSM, Command, Context, Query, Table, Ticket, answers, applies, session_ended, withdraws
from tauraft.fsm.checks import Checked, Name

ORDERS: Final = "acme.orders"
MAX_LINES: Final = 3
PAY_WITHIN_NS: Final = 3_000_000 * 10**9


class Status(Enum):
    OPEN = "open"
    SHIPPED = "shipped"
    CANCELLED = "cancelled"


class Priority(IntEnum):
    LOW = 1
    NORMAL = 5
    URGENT = 9


class NoSuchOrder(Refused):
    """An error with a constructor of its own, and an attribute that is not sent."""

    def __init__(self, order: str) -> None:
        super().__init__("unknown-order", f"there is no order {order!r}")
        self.order = order


class OrderClosed(Refused):
    """An error with the inherited constructor, and attributes that are sent."""

    status: str = ""
    lines: tuple[Line, ...] = ()
    wire_attributes: ClassVar[tuple[str, ...]] = ("status", "lines")


@dataclass(frozen=True, slots=True)
class Address:
    city: str = "Berlin"
    floor: int | None = None


@dataclass(frozen=True, slots=True)
class Line:
    article: str
    count: int = 1
    price: float = 0.5


@dataclass(frozen=True, slots=True)
class Order:
    status: Status
    priority: Priority = Priority.NORMAL
    lines: tuple[Line, ...] = ()
    address: Address = field(default_factory=Address)
    carrier: Literal["post", "courier"] = "post"
    due: datetime | None = None
    note: bytes | str | None = None
    is_gift: bool = False


@dataclass(frozen=True, slots=True, order=True)
class Waiter:
    order: str
    revision: int


@dataclass(frozen=True, slots=True)
class Place(Checked, Command[Order], fsm=ORDERS):
    order: Name
    lines: list[Line] = field(default_factory=list)
    priority: Priority = Priority.NORMAL
    address: Address = field(default_factory=Address)
    carrier: Literal["post", "courier"] = "post"
    due: datetime | None = None
    note: bytes | str | None = None
    options: dict[str, bool] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Settle(Command[Status], fsm=ORDERS, tag="Finish"):
    order: str
    status: Status = Status.SHIPPED


@dataclass(frozen=True, slots=True)
class Split(Command[int], fsm=ORDERS):
    """Answered with the number of lines in each parcel. The handler has a bug: it may divide by zero."""

    order: str
    parcels: int = 0


@dataclass(frozen=True, slots=True)
class Collect(Command[Status], fsm=ORDERS):
    """Wait until the order is no longer open, and get a receipt that outlives the session."""

    order: str


@dataclass(frozen=True, slots=True)
class Overdue(Command[None], fsm=ORDERS, by_timer=True):
    order: str


@dataclass(frozen=True, slots=True)
class GetOrder(Query[Order | None], fsm=ORDERS):
    order: str


@dataclass(frozen=True, slots=True)
class CountReceipts(Query[int], fsm=ORDERS):
    order: str


class Orders(FSM, name=ORDERS, version=1):
    orders: Table[str, Order]
    waiting: Table[Waiter, Ticket[Status]]
    receipts: Table[tuple[str, int], Status]
    placed_by: Table[int, int]
    last_priority: Table[None, Priority]

    @applies(Place)
    def place(self, command: Place, context: Context) -> Order:
        if len(command.lines) > MAX_LINES:
            raise Refused("too-many-lines", f"an order has at most {MAX_LINES} lines", count=len(command.lines))
        order = Order(
            Status.OPEN, command.priority, tuple(command.lines), command.address, command.carrier, command.due,
            command.note, command.options.get("a", False),
        )  # fmt: skip
        self.orders[command.order] = order
        self.last_priority[None] = command.priority
        if context.session is not None:
            self.placed_by[context.session] = self.placed_by.get(context.session, 0) + 1
        within_ns = 10**10 if command.priority is Priority.LOW else PAY_WITHIN_NS
        context.schedule(command.order, context.now_ns + within_ns, Overdue(command.order))
        return order

    @applies(Settle)
    def settle(self, command: Settle, context: Context) -> Status:
        order = self._get(command.order)
        if order.status is not Status.OPEN:
            raise OrderClosed("order-closed", "the order is closed", status=order.status.value, lines=order.lines)
        if command.status is Status.OPEN:
            raise Refused("still-open", "an order cannot be settled as open", wanted=command.status.value)
        self.orders[command.order] = replace(order, status=command.status)
        context.cancel(command.order)
        for waiter, ticket in [row for row in self.waiting.items() if row[0].order == command.order]:
            del self.waiting[waiter]
            self.receipts[command.order, ticket.revision] = command.status
            context.answer(ticket, command.status)
        return command.status

    @applies(Split)
    def split(self, command: Split, context: Context) -> int:
        return len(self._get(command.order).lines) // command.parcels

    @applies(Collect)
    def collect(self, command: Collect, context: Context) -> Ticket[Status]:
        status = self._get(command.order).status
        ticket = context.wait(Collect)
        if status is Status.OPEN:
            self.waiting[Waiter(command.order, ticket.revision)] = ticket
        else:
            self.receipts[command.order, ticket.revision] = status
            context.answer(ticket, status)
        return ticket

    @withdraws(Collect)
    def gave_up(self, command: Collect, ticket: Ticket[Status], context: Context) -> None:
        self.waiting.pop(Waiter(command.order, ticket.revision), None)
        self.receipts.pop((command.order, ticket.revision), None)

    @applies(Overdue)
    def overdue(self, command: Overdue, context: Context) -> None:
        self.settle(Settle(command.order, Status.CANCELLED), context)

    @session_ended
    def left(self, session: int, context: Context) -> None:
        self.placed_by.pop(session, None)

    @answers(GetOrder)
    def get_order(self, query: GetOrder) -> Order | None:
        return self.orders.get(query.order)

    @answers(CountReceipts)
    def count_receipts(self, query: CountReceipts) -> int:
        return sum(1 for _ in self.receipts.under(query.order))

    def _get(self, name: str) -> Order:
        order = self.orders.get(name)
        if order is None:
            raise NoSuchOrder(name)
        return order


@hookimpl
def tauraft_fsms() -> list[type[FSM]]:
    return [Orders]
