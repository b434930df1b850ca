"""Tracks the work and the ``with`` blocks that callers have begun, and decides when a close may stop waiting for them.

Callers report from their own threads, and the engine wakes whoever waits. The facade does the closing itself.
"""

from __future__ import annotations

from typing import Any

from tauraft.engine.bridge import SignalState, Work
from tauraft.engine.bridge.calls import AsyncioMailbox, Completions, Post, TrioMailbox, mailbox_here
from tauraft.engine.bridge.scopes import scope_here, task_number, thread_number
from tauraft.engine.claim_gate import ClaimGate
from tauraft.engine.running_blocks import blocks_here, ending_waits


class CancellableBlocks:
    """Counts the running ``with`` blocks that must be cancelled if their lock, lease or leadership is lost.

    Any thread may use the counter. It uses no mutex, because a signal handler could deadlock on one.
    """

    def __init__(self, post: Post) -> None:
        self._running: list[None] = []
        self._post = post
        self._gone: Any = None

    def begin(self) -> None:
        self._running.append(None)

    def end(self) -> None:
        self._running.pop()
        if not self._running and self._gone is not None:
            self._post(lambda _: self._gone.set(), None)

    async def have_ended(self) -> None:
        """Wait until all cancellable ``with`` blocks have exited. Call this in the engine's loop."""
        import trio

        self._gone = trio.Event()
        if self._running:
            await self._gone.wait()


class InFlightWork:
    """Tracks the unfinished ``Work`` of one cluster object, so that closing the object can wait for that work.

    Any thread may use it. It uses no mutex, because a signal handler could deadlock on one.
    """

    def __init__(self, post: Post) -> None:
        self._post = post
        self._scopes: dict[int, int] = {}  # maps each work number to the task or thread that began it
        self._loops: dict[int, AsyncioMailbox | TrioMailbox] = {}  # for the work that a task began
        self._closers: list[tuple[int, SignalState]] = []
        # By work number, the task or thread that has each claim, and the claim's tenure if it is outside a block.
        # A pair for each claim would burden the garbage collector.
        self._claims: dict[int, int] = {}
        self._outside_blocks: dict[int, Any] = {}
        self.claim_gate = ClaimGate(scope_here)
        self.overdue: set[int] = set()  # the work that has outlasted a whole drain
        self.drained_s = 0.0  # how long that drain lasted

    def begin(self) -> Work:
        work = Work(self)
        try:
            self._scopes[work.number], self._loops[work.number] = task_number(), mailbox_here()
        except RuntimeError:
            self._scopes[work.number] = thread_number()
        return work

    def note_claim(self, number: int, tenure: object) -> None:
        if ending_waits(blocks_here()) is None:  # the claims of a cron run are part of that run
            self._outside_blocks[number], self._claims[number] = tenure, scope_here()

    def drop_claim(self, number: int) -> None:
        self._claims.pop(number, None)
        self._outside_blocks.pop(number, None)

    def claimants(self) -> set[int]:
        """Return the tasks and threads that have claimed an unsettled queue item, or have entered its block."""
        scopes = self._scopes.copy()
        return {
            scope
            for number, user in self._claims.copy().items()
            if number in scopes and ((tenure := self._outside_blocks.get(number)) is None or not tenure.was_given_up)
            for scope in (scopes[number], user)
        }

    def claims_outside_blocks(self) -> list[Any]:
        """Return the tenures of the claims that no block renews."""
        return [tenure for tenure in self._outside_blocks.copy().values() if tenure is not None]

    def numbers(self) -> set[int]:
        """Return the numbers of the work in progress."""
        return set(self._scopes.copy())

    def time_to_finish_s(self, shutdown_timeout_s: float) -> float:
        """Return how long a close waits.

        A drain that all the work has outlasted counts for up to half of the timeout.
        """
        drained_s = self.drained_s if self.overdue and self.numbers() <= self.overdue else 0.0
        return max(shutdown_timeout_s - drained_s, shutdown_timeout_s / 2)

    def end_stranded(self) -> None:
        """End the work of tasks whose event loop has stopped. Call this at exit, when no loop will start again."""
        for number, mailbox in self._loops.copy().items():
            if not mailbox.is_running():
                self.end(number)

    def end_scope_of(self, number: int) -> None:
        """End the work ``number``, and all other work that the same task or thread has begun."""
        scopes = self._scopes.copy()
        for other, scope in scopes.items():
            if scope == scopes.get(number):
                self.end(other)

    def end(self, number: int) -> None:
        self._loops.pop(number, None)
        self.drop_claim(number)
        if self._scopes.pop(number, None) is not None and self._closers:
            self._post(self._look, None)

    def is_here(self) -> bool:
        """Return whether the current task or thread began a ``Work`` that has not ended yet."""
        return bool(self._scopes) and scope_here() in self._scopes.values()

    def is_in(self, scope: int) -> bool:
        """Return the same as ``is_here`` for the task or thread with the number ``scope``."""
        return scope in self._scopes.copy().values()

    def is_too_late(self, number: int) -> bool:
        """Return whether a close has begun, and the task or thread of the work ``number`` has no other work."""
        return bool(self._closers) and list(self._scopes.copy().values()).count(self._scopes.get(number, 0)) <= 1

    def is_only_here(self) -> bool:
        """Return whether no other task or thread has work in progress."""
        return set(self._scopes.copy().values()) <= {scope_here()}

    def rests(self, completions: Completions) -> SignalState:
        """Return a flag that is set when all ``Work`` that was started with ``begin`` has ended.

        A ``Work`` that the calling task or thread started is ignored, because waiting for it would deadlock.
        """
        rests = _SignalOfThreads(completions)
        self._closers.append((scope_here(), rests))
        self.claim_gate.open()  # the waiting workers try again, and learn of the close
        self._post(self._look, None)
        return rests

    def _look(self, _: None) -> None:
        scopes = set(self._scopes.values())
        for here, rests in self._closers:
            if scopes <= {here}:
                rests.set()


class _SignalOfThreads(SignalState):
    """A flag whose waits use real time even under a simulated clock, because it depends on work in other threads."""

    __slots__ = ()

    def _pass_time(self, timeout: float | None) -> float | None:
        return timeout
