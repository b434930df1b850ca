"""Makes a replica wait with applying entries while its history is far behind (SAFETY 132)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import trio

WAIT_S: Final = 0.2  # keepalives are answered only when they are applied, and a session's TTL may be as short as 1 s
URGENT_WAIT_S: Final = 1.0  # once the backlog has reached half of its limit
RELEASE_S: Final = 0.005  # after a wait that has timed out, applying continues for this long
STALL_S: Final = 1.5
PATIENCE_S: Final = 5.0  # for all waits together, while no batch is written


class Brake:
    """Calls ``on_change`` with True when applying must pause, and with False when it may go on. Run ``run`` as a task.

    It calls ``on_stall`` after each wait while no batch has been written for ``STALL_S`` of waiting.
    """

    def __init__(self, on_stall: Callable[[], object]) -> None:
        self._on_stall = on_stall
        self.on_change: Callable[[bool], object] = lambda is_engaged: None
        self._is_ready = False
        self._engaged, self._caught_up = trio.Event(), trio.Event()
        self._wait_s = self._vain_s = 0.0

    def engage(self, is_urgent: bool) -> None:
        """Pause applying until the history has caught up, unless waiting has turned out to be useless."""
        if self._is_ready and self._vain_s < PATIENCE_S:
            self._wait_s = URGENT_WAIT_S if is_urgent else WAIT_S
            self._is_ready, self._caught_up = False, trio.Event()
            self._engaged.set()
            self.on_change(True)

    def note_written(self, *, is_behind: bool) -> None:
        self._vain_s = 0.0
        if not is_behind:
            self._caught_up.set()

    async def run(self) -> None:
        while True:
            self._is_ready, self._engaged = True, trio.Event()
            await self._engaged.wait()
            self._vain_s += self._wait_s  # unless a batch is written
            with trio.move_on_after(self._wait_s):
                await self._caught_up.wait()
            self.on_change(False)
            if not self._caught_up.is_set():
                if self._vain_s >= STALL_S:
                    self._on_stall()
                await trio.sleep(RELEASE_S)
