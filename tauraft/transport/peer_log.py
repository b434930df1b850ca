"""Rate-limits the warnings that peers can trigger.

Without a limit, a peer could fill the node's disk with log lines and bury the important ones. Messages about the node
itself are not rate-limited.
"""

from __future__ import annotations

import logging
from typing import Final

import trio

LINES_A_MINUTE: Final = 10  # per message template


class PeerLog:
    """A rate limiter for the peer-triggered warnings of one node or one listening port."""

    def __init__(self, log: logging.Logger) -> None:
        self._log = log
        self._lines: dict[str, tuple[float, int]] = {}  # maps each template to its window's start and its count

    def warning(self, text: str, *values: object) -> bool:
        """Log a warning and return True, or return False if this template has been logged too often this minute.

        ``text`` is a fixed template. Anything that a peer controls must be passed in ``values``.
        """
        now = trio.current_time()
        since, count = self._lines.get(text, (now, 0))
        if now - since >= 60:
            since, count = now, 0
        self._lines[text] = since, count + 1
        if count >= LINES_A_MINUTE:
            return False
        is_last = count == LINES_A_MINUTE - 1
        self._log.warning(text + " (similar messages are not logged for up to a minute)" * is_last, *values)
        return True
