"""Remembers that an operator has been given permission to stop this member, so that others do not count on it.

A reservation is kept in the memory of the member that it concerns. It therefore survives a change of leader, and ends
with the process. From then on, the member's health shows whether the cluster can count on it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from tauraft.limits import SECOND_NS

RESERVATION_NS: Final = 60 * SECOND_NS  # ends a reservation whose operator never stops the member


class Reservations:
    """The reservations of one replica. Each has the id of its request, so that no request can release another's."""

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
