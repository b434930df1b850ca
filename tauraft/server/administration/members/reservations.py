"""Records that an operator was cleared to stop this member, so that other ``can-stop`` checks count it as stopped.

The reservation is kept in this member's own memory, so it survives a change of leader and ends when the process stops.
From then on, the member's health shows whether it is available.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from tauraft.limits import SECOND_NS

RESERVATION_NS: Final = 60 * SECOND_NS  # a reservation expires if the operator never stops the member


class Reservations:
    """Remembers that an operator was cleared to stop this member.

    Such a clearance is a *reservation*. Until it expires or is released, other ``can-stop`` checks count the member as
    stopped. Only the request that made a reservation can release it.
    """

    def __init__(self, clock_ns: Callable[[], int]) -> None:
        self._clock_ns = clock_ns
        self._until_ns: dict[str, int] = {}

    def add(self, request_id: str) -> None:
        now_ns = self._clock_ns()
        self._until_ns = {key: until_ns for key, until_ns in self._until_ns.items() if until_ns > now_ns}
        self._until_ns[request_id] = now_ns + RESERVATION_NS

    def release(self, request_id: str) -> None:
        self._until_ns.pop(request_id, None)

    def remaining_s(self) -> float:
        """Return the time until the last reservation expires, or 0 if there is none."""
        now_ns = self._clock_ns()
        return max(0, max(self._until_ns.values(), default=now_ns) - now_ns) / SECOND_NS
