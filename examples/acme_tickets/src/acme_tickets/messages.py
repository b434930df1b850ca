"""The commands, queries, answers and errors that callers and the state machine exchange."""

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from functools import partial
from typing import Annotated
from uuid import UUID

from tauraft import Refused
from tauraft.fsm import Command, Query, TableName
from tauraft.fsm.checks import Checked, Name, check_count

FSM_NAME = "acme.tickets"
Seats = Annotated[int, partial(check_count, most=100_000)]


@dataclass(frozen=True, slots=True)
class Show:
    price: Decimal
    unsold: int  # seats that nobody has paid for
    free: int  # unsold seats that nobody has reserved


@dataclass(frozen=True, slots=True)
class Reservation:
    show: str
    seats: int
    total: Decimal
    reserved_at: datetime
    revision: int  # identifies the Reserve command that made it
    is_paid: bool = False


SHOWS = TableName(FSM_NAME, "shows", str, Show)


class NotEnoughSeats(Refused):
    """So many seats are sold that waiting would not help."""

    def __init__(self, show: str, unsold: int) -> None:
        super().__init__("not-enough-seats", f"{show} has only {unsold} seats left")
        self.show = show
        self.unsold = unsold


@dataclass(frozen=True, slots=True)
class OpenShow(Checked, Command[None], fsm=FSM_NAME):
    show: Name
    seats: Seats
    price: Decimal


@dataclass(frozen=True, slots=True)
class Reserve(Checked, Command[Reservation], fsm=FSM_NAME):
    """Wait until the seats are free, and reserve them. If the id has a reservation already, return that one."""

    id: UUID
    show: Name
    seats: Seats


@dataclass(frozen=True, slots=True)
class Pay(Command[bool], fsm=FSM_NAME):
    """Make a reservation final. The answer is False if it was paid already."""

    id: UUID


@dataclass(frozen=True, slots=True)
class Cancel(Command[bool], fsm=FSM_NAME):
    """Free the seats of a reservation. The answer is False if it is paid or does not exist."""

    id: UUID


@dataclass(frozen=True, slots=True)
class ListShows(Query[Mapping[str, Show]], fsm=FSM_NAME):
    pass


@dataclass(frozen=True, slots=True)
class GetRevenue(Query[Decimal], fsm=FSM_NAME):
    """Return the total that was paid for a show. This needs version 2."""

    show: str
