"""Defines the third-party plugin of the runs with scripts. It trusts its clocks and timers, and judges nothing."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta

from tauraft.fsm import FSM, Context, Table, applies
from tauraft.limits import SECOND_NS


@dataclass(frozen=True)
class View:
    """The times that a handler has seen, in seconds, and the seats that were taken then."""

    cluster_s: float
    data_s: float
    wall_s: float
    taken: list[str]


class Seats(FSM, name="acme.seats"):
    """Gives out seats until a time on one of the three clocks."""

    until: Table[str, int]
    expired_offers: Table[int, int]

    @applies
    def take(self, context: Context, seat: str, clock: str, seconds: float, has_timer: bool) -> View | None:
        """Take a seat if it is free or its time is over. Each reservation has its own timer, which checks nothing."""
        times_ns = {"cluster": context.now_ns, "data": context.data_ns, "wall": context.wall_ns}
        if self.until.get(seat, 0) > times_ns[clock]:
            return None
        self.until[seat] = times_ns[clock] + int(seconds * SECOND_NS)
        timer, delay = f"{seat}/{context.revision}", timedelta(seconds=seconds)
        if has_timer and clock == "wall":
            context.schedule(timer, context.wall_time + delay, Seats.free(seat))
        elif has_timer:
            context.schedule(timer, delay, Seats.free(seat), clock="cluster" if clock == "cluster" else None)
        return self.look(context)

    @applies
    def free(self, context: Context, seat: str) -> None:
        self.until.pop(seat, None)

    @applies
    def offer(self, context: Context, count: int, is_date: bool, seconds: float) -> None:
        """Set ``count`` timers for one moment."""
        self.expired_offers[0], delay = 0, timedelta(seconds=seconds)
        for number in range(count):
            context.schedule(f"offer {number}", context.wall_time + delay if is_date else delay, Seats.end_offer())

    @applies
    def end_offer(self, context: Context) -> None:
        self.expired_offers[0] += 1

    @applies
    def count_expired_offers(self, context: Context) -> int:
        """Read no clock, so that a burst need not delay this command."""
        return self.expired_offers[0]

    @applies
    def look(self, context: Context) -> View:
        return View(
            context.now_ns / SECOND_NS, context.data_ns / SECOND_NS, context.wall_ns / SECOND_NS, list(self.until)
        )
