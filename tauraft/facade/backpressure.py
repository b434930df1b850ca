"""Slows down threads that submit background commands faster than a cluster below level 5 can take them in order.

Such a cluster takes about one command per round trip, and every later call waits for the whole backlog (SAFETY 82). A
pause only helps while that backlog moves, so an outage causes a single one. An event loop is never blocked.
"""

from __future__ import annotations

from typing import Final

from tauraft.client.session import Session
from tauraft.engine.background import asyncio_loop_here
from tauraft.engine.bridge import SignalState
from tauraft.engine.engine import Engine
from tauraft.engine.failures import is_in_trio_task

BURST: Final = 32  # After this many commands, senders pause until the backlog needs at most as many round trips.
LONGEST_PAUSE_S: Final = 1.0


class Backpressure:
    """Paces the senders of one session. A count that racing threads lose only postpones the next pause."""

    def __init__(self, session: Session) -> None:
        self._session, self._order = session, session.order
        self._order.on_progress = self._progressed
        self._submitted = 0  # The number of commands since the last pause, or since the backlog was empty.
        self._progress = 0
        self._stalled_at = -1  # The value of ``_progress`` that has stayed the same for a whole pause.
        self._paused: list[SignalState] = []

    def pace(self, engine: Engine) -> None:
        """Pause if the backlog is long. A caller's thread calls this after it has posted a command to ``engine``."""
        if self._order.cluster_checks:
            return
        self._submitted += 1
        progress = self._progress
        if self._submitted < BURST or progress == self._stalled_at or not self._session.is_attached:
            return
        if engine.is_engine_thread or asyncio_loop_here() is not None or is_in_trio_task():
            return
        resumed = SignalState(engine.completions)
        engine.post(self._pause, resumed)
        if not resumed.wait_blocking(LONGEST_PAUSE_S):
            self._stalled_at = progress

    def _pause(self, resumed: SignalState) -> None:
        self._paused.append(resumed)
        self._resume_if_short()

    def _progressed(self) -> None:
        self._progress += 1
        if self._paused or not self._order.marks:
            self._resume_if_short()

    def _resume_if_short(self) -> None:
        if self._order.cluster_checks or self._order.count_round_trips() <= BURST:
            self._submitted = 0
            while self._paused:
                self._paused.pop().set()
