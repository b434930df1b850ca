"""Makes a replica wait with applying entries while its history is far behind (SAFETY 132)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import trio

WAIT_S: Final = (
    1.0  # keepalives are answered only when they are applied, so one wait must be much shorter than a session
)
RELEASE_S: Final = 0.05  # after a wait that has timed out, applying continues for this long
MAX_VAIN_WAITS: Final = 5


class Brake:
    """Calls ``on_change`` with True when applying must pause, and with False when it may go on. Run ``run`` as a task."""

    def __init__(self) -> None:
        self.on_change: Callable[[bool], object] = lambda is_engaged: None
        self._is_ready = False
        self._engaged, self._caught_up = trio.Event(), trio.Event()
        self._vain_waits = 0

    def engage(self) -> None:
        """Pause applying until the history has caught up, unless waiting has turned out to be useless."""
        if self._is_ready and self._vain_waits < MAX_VAIN_WAITS:
            self._is_ready, self._caught_up = False, trio.Event()
            self._engaged.set()
            self.on_change(True)

    def note_written(self, *, is_behind: bool) -> None:
        self._vain_waits = 0
        if not is_behind:
            self._caught_up.set()

    async def run(self) -> None:
        while True:
            self._is_ready, self._engaged = True, trio.Event()
            await self._engaged.wait()
            self._vain_waits += 1  # unless a batch is written
            with trio.move_on_after(WAIT_S):
                await self._caught_up.wait()
            self.on_change(False)
            if not self._caught_up.is_set():
                await trio.sleep(RELEASE_S)
