"""The waiter row and the ``BrokenBarrier`` error that the barrier state machines share."""

from __future__ import annotations

from tauraft.errors import BrokenBarrier
from tauraft.fsm import Ticket
from tauraft.records import dataclass
from tauraft.types import Owner


@dataclass(frozen=True, slots=True)
class Waiter:
    ticket: Ticket[None]
    owner: Owner


def broken(name: str, who: Owner | None) -> BrokenBarrier:
    """Build a ``BrokenBarrier`` error.

    ``who`` is the party that was lost or gave up, or None after an abort or a reset.
    """
    if who is None:
        return BrokenBarrier(f"the barrier {name!r} is broken: it was aborted or reset", who=None)
    return BrokenBarrier(f"the barrier {name!r} is broken: {who} was lost or gave up", who=who)
