"""Tracks the unanswered queries and administrative calls of one session, and resends them on each new link.

``session.py`` creates the requests and delivers their answers.
"""

from __future__ import annotations

from collections.abc import Callable

from tauraft import errors
from tauraft.client.waiters import Request, Step
from tauraft.protocol import Link


class Requests:
    """``must_wait`` tells whether a background operation with at most a given mark is unfinished (``order.py``)."""

    def __init__(self, is_followed: Callable[[], bool], must_wait: Callable[[int], bool]) -> None:
        self._must_wait = must_wait
        self._is_followed = is_followed
        self._unanswered: dict[int, Request] = {}
        self._held: dict[int, Request] = {}  # The requests that are held back until earlier commands are answered.
        self._newest = 0
        self._link: Link | None = None

    def __len__(self) -> int:
        return len(self._unanswered)

    def number_on_from(self, others: Requests) -> None:
        self._newest = others._newest

    def next_number(self) -> int:
        """Return a new number that identifies a request or a watch in the replica's answers."""
        self._newest += 1
        return self._newest

    def add(self, request: Request) -> None:
        self._unanswered[request.number] = request
        self._send(request)

    def get(self, number: int) -> Request | None:
        return self._unanswered.get(number)

    def take(self, number: int) -> Request | None:
        """Remove and return a request that was answered or is no longer wanted. Return None if it is unknown."""
        self._held.pop(number, None)
        return self._unanswered.pop(number, None)

    def send_held(self) -> None:
        """Send the requests that no longer have to wait for a background operation."""
        while self._held:
            request = next(iter(self._held.values()))
            if self._must_wait(request.after):
                break
            del self._held[request.number]
            self._send(request)

    def link_up(self, link: Link) -> None:
        self._link, self._held = link, {}
        for request in list(self._unanswered.values()):
            request.step = Step.UNSENT
            self._send(request)

    @property
    def need_their_link(self) -> bool:
        """Whether the connection must stay open, because a call in flight could not safely be resent on a new one."""
        return any(map(_is_bound, self._unanswered.values()))

    def link_down(self) -> None:
        self._link = None
        for request in list(filter(_is_bound, self._unanswered.values())):
            self.take(request.number)
            request.finish(
                None,
                errors.Unavailable(
                    "the connection broke during the call; check the status before calling again",
                    outcome="unknown",
                ),
            )

    def take_all(self) -> list[Request]:
        unanswered, self._unanswered, self._held = self._unanswered, {}, {}
        return list(unanswered.values())

    def _send(self, request: Request) -> None:
        if request.in_order and request.after and self._must_wait(request.after):
            self._held[request.number] = request
        elif self._link is not None:
            if self._is_followed():
                self._link.send_later(request.make())
            else:
                self._link.send(request.make())
            request.step = Step.SENT


def _is_bound(request: Request) -> bool:
    return request.step is Step.SENT and not request.repeatable
