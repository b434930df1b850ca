"""Tracks the unanswered queries and administrative calls of one session, and resends them on each new link.

``session.py`` creates the requests and delivers their answers.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable

from tauraft import errors
from tauraft.client.waiters import Request, Step
from tauraft.protocol import Link


class Requests:
    def __init__(self, is_followed: Callable[[], bool]) -> None:
        self._is_followed = is_followed
        self._unanswered: dict[int, Request] = {}
        self._held: dict[int, Request] = {}  # The requests that are held back until earlier commands are answered.
        self._awaited: OrderedDict[int, None] = OrderedDict()  # The marks of those commands, oldest first.
        self._newest_mark = 0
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
        request.after = self._newest_mark
        self._send(request)

    def take(self, number: int) -> Request | None:
        """Remove and return a request that was answered or is no longer wanted. Return None if it is unknown."""
        self._held.pop(number, None)
        return self._unanswered.pop(number, None)

    def wait_for_command(self) -> int:
        """Hold back later ``in_order`` requests until ``command_answered`` is called with the returned number.

        The session calls this when nobody waits for the answer to a command, or for the confirmation that a command was
        cancelled. A later query then still sees the effect of that command or cancellation.

        A request waits only for earlier commands, so a steady stream of new commands cannot starve it.
        """
        self._newest_mark += 1
        self._awaited[self._newest_mark] = None
        return self._newest_mark

    def command_answered(self, mark: int) -> None:
        """Stop holding back requests for the command with this mark. This is idempotent."""
        self._awaited.pop(mark, None)
        while self._held:
            request = next(iter(self._held.values()))
            if self._must_wait(request):
                break
            del self._held[request.number]
            self._send(request)

    def _must_wait(self, request: Request) -> bool:
        return bool(self._awaited) and next(iter(self._awaited)) <= request.after

    def link_up(self, link: Link) -> None:
        self._link = link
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
        if request.in_order and self._awaited and self._must_wait(request):
            self._held[request.number] = request
        elif self._link is not None:
            if self._is_followed():
                self._link.send_later(request.make())
            else:
                self._link.send(request.make())
            request.step = Step.SENT


def _is_bound(request: Request) -> bool:
    return request.step is Step.SENT and not request.repeatable
