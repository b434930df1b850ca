"""Decides how long a stop waits for queue workers, both on SIGTERM and in a lifespan (SAFETY 103)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from tauraft.engine.bridge.in_flight import InFlightWork
from tauraft.engine.bridge.scopes import has_ended

DRAIN_POLL_S: Final = 0.02


class Drain:
    """Keeps new items from the queue workers of ``work``, from its creation until ``end``.

    With ``only``, it affects no other task or thread than that one.
    """

    def __init__(
        self, work: list[InFlightWork], timeout_s: float, clock_s: Callable[[], float], only: int | None = None
    ) -> None:
        self._clock_s, self._timeout_s, self._deadline_s = clock_s, timeout_s, clock_s() + timeout_s
        self._work = {one: one.numbers() for one in work}
        for one in work:
            one.claim_gate.begin_drain(only)
        self._renewed = [tenure for one in work for tenure in one.claims_outside_blocks()]
        for tenure in self._renewed:
            tenure.use_prepared_renewal(True)
        self._workers = self._claimants()

    def has_time_left(self) -> bool:
        return self._clock_s() < self._deadline_s

    def busy_workers(self) -> set[int]:
        """Return the tasks and threads for which the stop still waits.

        A worker stays busy after its acknowledgement, because no redelivery would repeat the code that follows.
        """
        if not self.has_time_left():
            return set()
        idle = {scope for one in self._work for scope in one.claim_gate.between_items()}
        claimants = self._claimants()
        self._workers |= claimants
        # A worker that is idle or has ended may have passed its unsettled claims on.
        unsettled = claimants.difference(*(one.claim_gate.before_blocks() for one in self._work))
        return unsettled | {scope for scope in self._workers - idle if not has_ended(scope)}

    def end(self) -> None:
        work, self._work = self._work, {}
        for tenure in self._renewed:
            tenure.use_prepared_renewal(False)
        for one, numbers in work.items():
            one.claim_gate.end_drain(self._clock_s)
            if not self.has_time_left():
                one.overdue, one.drained_s = numbers, self._timeout_s

    def _claimants(self) -> set[int]:
        return {scope for one in self._work for scope in one.claimants()}
