"""The state machine. Its handlers may be edited in any release."""

from collections.abc import Mapping
from dataclasses import replace
from datetime import timedelta
from decimal import Decimal
from uuid import UUID

from acme_tickets.messages import (
    FSM_NAME,
    Cancel,
    GetRevenue,
    ListShows,
    NotEnoughSeats,
    OpenShow,
    Pay,
    Reservation,
    Reserve,
    Show,
)
from tauraft import Refused
from tauraft.fsm import FSM, Context, Index, QueryContext, Table, Ticket, answers, applies, migrates, withdraws
from tauraft.types import Sample

PAY_WITHIN = timedelta(minutes=15)


class Tickets(FSM, name=FSM_NAME, version=1):
    shows: Table[str, Show]
    reservations: Table[UUID, Reservation]
    by_revision: Index[int, UUID, Reservation] = Index("reservations", lambda row: row.revision, unique=True)
    waiting: Table[tuple[str, int], tuple[Ticket[Reservation], Reserve]]  # by show, then in order of arrival

    @applies(OpenShow)
    def open_show(self, command: OpenShow, context: Context) -> None:
        if command.show in self.shows:
            raise Refused("show-exists", f"{command.show} is on sale already")
        if not 0 <= command.price <= 10_000 or command.price != round(command.price, 2):
            raise Refused("bad-price", f"a price must be whole cents from 0 to 10000, got {command.price}")
        self.shows[command.show] = Show(command.price, unsold=command.seats, free=command.seats)

    @answers(ListShows)
    def list_shows(self, query: ListShows) -> Mapping[str, Show]:
        return dict(self.shows)

    @applies(Reserve)
    def reserve(self, command: Reserve, context: Context) -> Reservation | Ticket[Reservation]:
        if command.id in self.reservations:
            return self.reservations[command.id]
        show = self.shows.get(command.show)
        if show is None:
            raise Refused("no-such-show", f"{command.show} is not on sale")
        if command.seats > show.unsold:
            raise NotEnoughSeats(command.show, show.unsold)
        ticket = context.wait(Reserve)
        self.waiting[command.show, ticket.revision] = (ticket, command)
        self._serve_waiting(command.show, context)
        return ticket

    def _serve_waiting(self, name: str, context: Context) -> None:
        while first := next(self.waiting.under(name), None):
            key, (ticket, request) = first
            show = self.shows[name]
            if request.id in self.reservations:  # The same request was on the list twice.
                context.answer(ticket, self.reservations[request.id])
            elif request.seats > show.unsold:
                context.answer(ticket, NotEnoughSeats(name, show.unsold))
            elif request.seats <= show.free:
                context.answer(ticket, self._grant(request, ticket.revision, context))
            else:
                break
            del self.waiting[key]

    def _grant(self, request: Reserve, revision: int, context: Context) -> Reservation:
        show = self.shows[request.show]
        reservation = Reservation(request.show, request.seats, show.price * request.seats, context.wall_time, revision)
        self.reservations[request.id] = reservation
        self.shows[request.show] = replace(show, free=show.free - request.seats)
        context.schedule(str(request.id), PAY_WITHIN, Cancel(request.id))
        return reservation

    @withdraws(Reserve)
    def withdraw(self, command: Reserve, ticket: Ticket[Reservation], context: Context) -> None:
        if self.waiting.pop((command.show, ticket.revision), None) is not None:
            self._serve_waiting(command.show, context)  # A smaller request behind this one may fit.
        elif context.session is not None and ticket.revision in self.by_revision:
            # The buyer gave up, and will never see the reservation. A buyer whose session ended may have seen it.
            self.cancel(Cancel(command.id), context)

    @applies(Pay)
    def pay(self, command: Pay, context: Context) -> bool:
        reservation = self.reservations.get(command.id)
        if reservation is None:
            raise Refused("no-such-reservation", f"reservation {command.id} does not exist; it may have expired")
        if reservation.is_paid:
            return False
        show = self.shows[reservation.show]
        self.reservations[command.id] = replace(reservation, is_paid=True)
        self.shows[reservation.show] = replace(show, unsold=show.unsold - reservation.seats)
        context.cancel(str(command.id))
        self._serve_waiting(reservation.show, context)
        return True

    @applies(Cancel)
    def cancel(self, command: Cancel, context: Context) -> bool:
        reservation = self.reservations.get(command.id)
        if reservation is None or reservation.is_paid:
            return False
        show = self.shows[reservation.show]
        del self.reservations[command.id]
        self.shows[reservation.show] = replace(show, free=show.free + reservation.seats)
        context.cancel(str(command.id))
        self._serve_waiting(reservation.show, context)
        return True

    def measurements(self, context: QueryContext) -> list[Sample]:
        return [Sample("acme_tickets_waiting", "gauge", len(self.waiting))]


class TicketsV2(Tickets, version=2):
    """Adds the revenue of each show. This needs a version, because the earlier payments must be added up."""

    revenue: Table[str, Decimal]

    @migrates(Tickets, "reservations")
    def count_payment(self, id: UUID, reservation: Reservation, context: QueryContext) -> tuple[UUID, Reservation]:
        if reservation.is_paid:
            self._add_revenue(reservation)
        return id, reservation

    def pay(self, command: Pay, context: Context) -> bool:
        is_new = super().pay(command, context)
        if is_new:
            self._add_revenue(self.reservations[command.id])
        return is_new

    @answers(GetRevenue)
    def get_revenue(self, query: GetRevenue) -> Decimal:
        return self.revenue.get(query.show, Decimal(0))

    def _add_revenue(self, reservation: Reservation) -> None:
        self.revenue[reservation.show] = self.revenue.get(reservation.show, Decimal(0)) + reservation.total
