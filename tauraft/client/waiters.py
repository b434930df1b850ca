"""Tracks a client session's pending commands and requests, and their retry and reminder timers.

Each of these objects is a *waiter*, with a state (``Step``) and a deadline. ``Deadlines`` is a priority queue of
waiters. This module does no I/O: ``session.py`` sends the messages and handles the answers.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterator
from enum import Enum, auto
from typing import Final, TypeAlias

from tauraft.errors import TauraftError, Unavailable, WaitTimeout, decode
from tauraft.fsm.codecs.caller_types import NO_TYPES
from tauraft.protocol import Ask, Call

Done: TypeAlias = Callable[[bytes | None, BaseException | None], object]

NEVER: Final = 1 << 62
SWEEP_DEADLINES: Final = 1_024


class Step(Enum):
    UNSENT = auto()
    SENT = auto()
    WITHDRAWING = auto()
    ANSWERED = auto()
    DONE = auto()


class Submission:
    """A command that the session has accepted from a caller.

    ``waits`` is True if the command may block until a resource is available, as acquiring a lock does. It is False if
    the command never blocks, and None if that is not known yet.
    """

    __slots__ = (
        "after", "awaited_code", "deadline_ns", "declares", "done", "is_overdue", "is_queued", "is_reminded",
        "is_unwatched", "mark", "names_token", "payload", "remind", "sequence", "step", "times_sent", "types", "wait_ns",
        "waits", "was_early",
    )  # fmt: skip

    def __init__(self, payload: bytes, waits: bool | None, wait_ns: int, deadline_ns: int, done: Done | None) -> None:
        self.payload = payload
        self.types = NO_TYPES  # The types that the replica must compare with its own (``type_checks.py``).
        self.waits = waits
        self.wait_ns = wait_ns
        self.deadline_ns = deadline_ns
        self.done = done
        self.sequence = 0
        self.step = Step.UNSENT
        self.times_sent = 0  # This leaves out the copies that were refused for lack of their code.
        self.awaited_code = ""  # The cause of the last ``PluginOutdated``.
        self.after = 0  # The mark of the last background operation that began before this command (``Order``).
        self.is_overdue = False  # True if its timeout expired while it waited for such an operation.
        self.was_early = False  # True if it has reached the cluster before its predecessor.
        self.is_queued = False  # True once the cluster has reported that the command is blocked.
        self.is_unwatched = False  # True if no caller waits for the answer.
        self.mark = 0  # Set while later operations wait for this command or its withdrawal.
        self.names_token = False  # See ``Session.submit``.
        self.declares = False  # See ``fsm.Message.declares``.
        self.remind: tuple[int, Callable[[], object]] | None = None  # A delay in ns, and the function to call after it.
        self.is_reminded = False  # True once ``remind`` has been scheduled.

    def finish(self, data: bytes | None, error: BaseException | None) -> None:
        self.step = Step.DONE
        self.tell(data, error)

    def tell(self, data: bytes | None, error: BaseException | None) -> None:
        done, self.done = self.done, None
        # This object may stay in ``Deadlines`` for a long time, so release what the callback refers to.
        self.remind = None
        if done is not None:
            done(data, error)


def error_of(data: bytes) -> TauraftError:
    """Decode an error that a replica sent. Return ``Unavailable`` if it cannot be decoded."""
    try:
        return decode(data)
    except ValueError:
        return Unavailable("the replica's error could not be read; the command may have taken effect (at most once)")


def timed_out() -> WaitTimeout:
    return WaitTimeout("the wait timed out and was withdrawn; nothing is held")


class Request:
    """A query or an administrative call.

    The cluster does not deduplicate requests, so a request is resent after a reconnection only if it is ``repeatable``
    (idempotent).

    An ``in_order`` request must see the effects of earlier cancellations and fire-and-forget commands, so it is held
    back until those operations are answered. Each such operation gets a number, and ``after`` is the number of the last
    one before this request.
    """

    __slots__ = ("after", "awaited_code", "deadline_ns", "done", "in_order", "make", "number", "repeatable", "step")

    def __init__(
        self,
        number: int,
        make: Callable[[], Ask | Call],
        repeatable: bool,
        in_order: bool,
        deadline_ns: int,
        done: Done,
    ) -> None:
        self.number = number
        self.make = make
        self.repeatable = repeatable
        self.in_order = in_order
        self.after = 0
        self.awaited_code = ""  # The cause of the last ``PluginOutdated``.
        self.deadline_ns = deadline_ns
        self.done: Done | None = done
        self.step = Step.UNSENT

    def finish(self, data: bytes | None, error: BaseException | None) -> None:
        self.step = Step.DONE
        done, self.done = self.done, None
        if done is not None:
            done(data, error)


class Retry:
    """A timer that resends a command or a query that a replica has refused for the moment."""

    __slots__ = ("deadline_ns", "refused")

    def __init__(self, refused: Submission | Request, deadline_ns: int) -> None:
        self.refused = refused
        self.deadline_ns = deadline_ns

    @property
    def step(self) -> Step:
        return self.refused.step


class Reminding:
    """A timer that calls a command's ``remind`` callback if the command is still blocked."""

    __slots__ = ("deadline_ns", "submission")

    def __init__(self, submission: Submission, deadline_ns: int) -> None:
        self.submission = submission
        self.deadline_ns = deadline_ns

    @property
    def step(self) -> Step:
        return self.submission.step


Waiter: TypeAlias = Submission | Request | Retry | Reminding


class Deadlines:
    """A heap of waiters, ordered by ``deadline_ns``.

    To reschedule a waiter, set its ``deadline_ns`` and push it again. Its old heap entry is then ignored.
    """

    def __init__(self) -> None:
        self._heap: list[tuple[int, int, Waiter]] = []
        self._pushed = 0
        self._sweep_at = SWEEP_DEADLINES

    def push(self, waiter: Waiter) -> None:
        self._pushed += 1
        if len(self._heap) >= self._sweep_at:
            # Remove finished waiters, which would otherwise keep their payloads until their deadlines. At 10,000
            # commands a second and a timeout of 10 s, the heap would hold 100,000 of them.
            self._heap[:] = [entry for entry in self._heap if entry[2].step is not Step.DONE]
            heapq.heapify(self._heap)
            self._sweep_at = max(SWEEP_DEADLINES, 2 * len(self._heap))
        heapq.heappush(self._heap, (waiter.deadline_ns, self._pushed, waiter))

    def next_ns(self) -> int:
        """Return the earliest deadline, or ``NEVER`` if there is none."""
        heap = self._heap
        while heap and heap[0][2].step is Step.DONE:
            heapq.heappop(heap)
        return heap[0][0] if heap else NEVER

    def due(self, now_ns: int) -> Iterator[Waiter]:
        """Remove and yield the waiters whose deadline has passed, earliest first. ``push`` is safe during iteration."""
        while self._heap and self._heap[0][0] <= now_ns:
            deadline_ns, _, waiter = heapq.heappop(self._heap)
            if waiter.step is not Step.DONE and waiter.deadline_ns == deadline_ns:
                yield waiter
