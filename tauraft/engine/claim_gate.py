"""Holds queue workers before their next item while their application stops (SAFETY 103).

The gate is shut during the drain. The application's own shutdown code follows, and usually cancels a held worker, sets
its stop flag or sends it a last item. That code may also just wait for the worker, so the gate soon lets it go on.
A held worker waits beyond its timeout, because it would take ``QueueEmpty`` to mean that all work is done.

``facade.drain`` operates the gate, and closing the cluster object opens it.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Final, Self

from tauraft.engine.running_blocks import blocks_here, ending_waits

MAX_HOLD_S: Final = 1.0  # counted from the end of the drain


class ClaimGate:
    """The gate of one cluster object. Any thread, and a signal handler, may use it.

    ``scope_here`` returns the number of the calling task or thread.
    """

    def __init__(self, scope_here: Callable[[], int]) -> None:
        self.is_draining = False
        self._scope_here = scope_here
        self._only: int | None = None
        self._requests: set[ItemRequest] = set()
        self._held: set[ItemRequest] = set()  # the requests that were open when the drain ended
        self._since_drain_s: Callable[[], float] = lambda: inf

    def request(self, *, has_item: bool = False) -> ItemRequest:
        """Return a context manager for the time in which the caller asks for its next item."""
        return ItemRequest(self, self._scope_here(), has_item)

    def between_items(self) -> set[int]:
        """Return the tasks and threads that ask for their next item."""
        return {request.scope for request in self._requests.copy()}

    def before_blocks(self) -> set[int]:
        """Return the tasks and threads that wait to enter the block of an item that was claimed in advance."""
        return {request.scope for request in self._requests.copy() if request.has_item}

    def is_draining_here(self) -> bool:
        return self.is_draining and self._only in (None, self._scope_here())

    def begin_drain(self, only: int | None) -> None:
        """Hold the task or thread ``only``, or all of them if it is None."""
        self._only, self.is_draining = only, True

    def end_drain(self, clock_s: Callable[[], float]) -> None:
        if self.is_draining:
            self._held = {request for request in self._requests.copy() if self._only in (None, request.scope)}
            ended_s = clock_s()
            self._since_drain_s = lambda: clock_s() - ended_s
            self.is_draining = False

    def open(self) -> None:
        self._since_drain_s = lambda: inf
        self.is_draining = False


class ItemRequest:
    """One call of ``claim``, or the entry into a claim's block.

    The gate ignores the request of a cron run or of another claim's block, which could need the item in order to finish.
    """

    __slots__ = ("_gate", "has_item", "scope")

    def __init__(self, gate: ClaimGate, scope: int, has_item: bool) -> None:
        self._gate, self.scope, self.has_item = gate, scope, has_item

    def __enter__(self) -> Self:
        blocks = blocks_here()
        if ending_waits(blocks) is None and not any(block.tenure.kind == "claim" for block in blocks):
            self._gate._requests.add(self)
        return self

    def __exit__(self, *exc: object) -> None:
        self._gate._requests.discard(self)
        self._gate._held.discard(self)

    @property
    def must_wait(self) -> bool:
        gate = self._gate
        if gate.is_draining_here():
            return self in gate._requests
        return self in gate._held and gate._since_drain_s() < MAX_HOLD_S
