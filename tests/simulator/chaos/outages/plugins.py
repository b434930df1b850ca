"""Defines the third-party plugins of the runs with outages. They only report what they see, and judge nothing."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta
from typing import Literal

from tauraft.fsm import FSM, Context, QueryContext, Table, answers, applies
from tauraft.limits import SECOND_NS
from tauraft.server.state_machine.timers import GAP_NS


@dataclass(frozen=True)
class View:
    """The times that a handler has seen, and the number of seats that each booking had then."""

    wall_ns: int
    data_ns: int
    seats: dict[str, int]


class Bookings(FSM, name="acme.bookings"):
    """Has one timer for each booked seat. A seat is free after ``links`` deadlines, each of which sets the next."""

    seats: Table[str, int]

    @applies
    def book(self, context: Context, name: str, clock: str, count: int, links: int, link_s: int) -> View:
        view = self.look(context)
        self.seats[name] = count
        delay = timedelta(seconds=link_s)
        first_ns = {"wall": context.wall_ns, "data": context.data_ns, "cluster": context.now_ns}[clock]
        for number in range(count):
            key = f"{name}/{number}"
            expire = Bookings.expire(key, clock, first_ns + link_s * SECOND_NS, links - 1, link_s)
            if clock == "wall":
                context.schedule(key, context.wall_time + delay + timedelta(microseconds=1), expire)
            else:
                context.schedule(key, delay, expire, clock="cluster" if clock == "cluster" else None)
        return view

    @applies
    def expire(self, context: Context, key: str, clock: str, due_ns: int, links: int, link_s: int) -> None:
        name = key.rpartition("/")[0]
        if links:
            due_ns += link_s * SECOND_NS
            if link_s * SECOND_NS <= GAP_NS:  # after a shorter pause, an overdue timer with the same key is delayed
                key += "+"
            on: Literal["wall", "data"] = "wall" if clock == "wall" else "data"
            context.schedule(key, due_ns, Bookings.expire(key, clock, due_ns, links - 1, link_s), clock=on)
        elif self.seats[name] > 1:
            self.seats[name] -= 1
        else:
            del self.seats[name]

    @applies
    def audit(self, context: Context, number: int) -> None:
        """Repeat every ten minutes, counted from now. Odd numbers use the wall clock, and even ones the data clock."""
        delay = timedelta(minutes=10)
        context.schedule(f"audit {number}", context.wall_time + delay if number % 2 else delay, Bookings.audit(number))

    @applies
    def start_audits(self, context: Context, count: int) -> None:
        for number in range(count):
            self.audit(context, number)

    @applies
    def look(self, context: Context) -> View:
        return View(context.wall_ns, context.data_ns, dict(self.seats.items()))

    @answers
    def view(self, context: QueryContext) -> View:
        return View(context.wall_ns, context.data_ns, dict(self.seats.items()))

    @answers
    def booked(self) -> dict[str, int]:
        """Read no time, because a query that does may get an entry of its own (SAFETY 52)."""
        return dict(self.seats.items())


class Payments(FSM, name="acme.payments"):
    """Has no timers, so nothing may hold its time back."""

    @applies
    def pay(self, context: Context) -> View:
        return View(context.wall_ns, context.data_ns, {})
