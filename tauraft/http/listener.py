"""Provides the HTTP server's listening socket, which waits out a lack of file descriptors.

asyncio would log a traceback and schedule a retry for each place in the backlog, about a thousand times a second.
"""

from __future__ import annotations

import logging
import socket
from collections.abc import Callable
from typing import Any, Final

from tauraft.util.host_faults import ShortageLog, is_transient

PAUSE_S: Final = 0.01  # this blocks the server's event loop, which still serves the open connections


class Listener(socket.socket):
    def __init__(
        self, family: int, kind: int, protocol: int, log: logging.Logger, sleep: Callable[[float], None]
    ) -> None:
        super().__init__(family, kind, protocol)
        self._sleep = sleep
        self._shortages = ShortageLog(log, "accept HTTP connections")

    def accept(self) -> tuple[socket.socket, Any]:
        try:
            return super().accept()
        except OSError as error:
            if isinstance(error, BlockingIOError) or not is_transient(error):
                raise
            self._shortages.note(error)
            self._sleep(PAUSE_S)
            raise BlockingIOError from error  # the connection stays in the backlog
