# Generated from handle.py by `tauraft twin`; change that file, not this one.
"""The interface for applications. `tauraft twin` generates the sync form in ``_blocking.py`` from ``handle.py``."""

from collections.abc import Iterable, Mapping
from decimal import Decimal
from uuid import UUID

from acme_tickets.messages import SHOWS, Cancel, GetRevenue, ListShows, OpenShow, Pay, Reservation, Reserve, Show
from tauraft.handle import Submitter, Watch, Frame, State


class BoxOffice:
    """Sells seats through a cluster object or a client. Creating it does no I/O."""

    def __init__(self, cluster: Submitter) -> None:
        self._cluster = cluster

    def reserve(self, id: UUID, show: str, seats: int, *, timeout: float | None = None) -> Reservation:
        """Wait for seats and reserve them for 15 minutes. Repeating the call with the same ``id`` is safe.

        Raises ``NotEnoughSeats`` if too many are sold, and ``WaitTimeout`` if too few become free in time.
        """
        return self._cluster.submit(Reserve(id, show, seats), timeout=timeout)

    def shows(self) -> Mapping[str, Show]:
        """Return all shows by name."""
        return self._cluster.query(ListShows())

    def open_show(self, show: str, *, seats: int, price: Decimal) -> None:
        """Put a new show on sale."""
        self._cluster.submit(OpenShow(show, seats, price))

    def pay(self, id: UUID) -> bool:
        """Make a reservation final. Return False if it was paid already, and raise ``Refused`` if it has expired."""
        return self._cluster.submit(Pay(id))

    def cancel(self, id: UUID) -> bool:
        """Free the seats of a reservation. Return False if it is paid or does not exist."""
        return self._cluster.submit(Cancel(id))

    def revenue(self, show: str) -> Decimal:
        """Return the total that was paid for a show. Raises ``InvalidCommand`` while the cluster runs version 1."""
        return self._cluster.query(GetRevenue(show))

    def watch_free_seats(self, show: str) -> Watch[int]:
        """Yield the number of free seats now, and again whenever the show changes."""
        return self._cluster.watch(SHOWS, key=show, with_state=True).map(_free_seats)


def _free_seats(event: State[str, Show] | Frame[str, Show]) -> Iterable[int]:
    if isinstance(event, State):
        return [show.free for _, show in event.rows]
    return [change.new.free for change in event.changes if change.new is not None]
