"""A box office in a tauraft cluster. Use ``BoxOffice`` in threads, and ``AsyncBoxOffice`` with asyncio or trio."""

from acme_tickets._blocking import BoxOffice
from acme_tickets.handle import AsyncBoxOffice
from acme_tickets.messages import NotEnoughSeats, Reservation, Show

__all__ = ["AsyncBoxOffice", "BoxOffice", "NotEnoughSeats", "Reservation", "Show"]
