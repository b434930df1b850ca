"""Handles stop signals for ``tauraft_worker``: a repeated signal, forked children, and the caller's own handlers."""

from __future__ import annotations

import os
import signal
import socket
import time
from collections.abc import Iterable
from functools import partial
from types import FrameType
from typing import Any

SAME_SIGTERM_S = 1.0  # a wrapper such as `uv run` forwards the SIGTERM that this process has already got
MAX_SIGNALS = 128  # a socket's default buffer takes at least this many single bytes
STOP_SIGNALS = signal.SIGINT, signal.SIGTERM

replaced: dict[int, tuple[Any, Any]] = {}  # by signal, the last handler of ``--until-empty`` and the one before it


class SignalRecord:
    """Lets forked children see which signals this process has got.

    A handler could not tell them while a task holds the GIL, but Python writes to its wakeup descriptor at once.
    """

    def __init__(self) -> None:
        self._reader, self._writer = socket.socketpair()
        self._reader.setblocking(False)
        self._writer.setblocking(False)
        self._earlier: int | None = signal.set_wakeup_fd(self._writer.fileno(), warn_on_full_buffer=False)
        os.register_at_fork(after_in_child=self._stop_recording)

    def has_stop(self) -> bool:
        """Return whether a stop signal has come, or may have been dropped because other signals filled the record."""
        try:
            numbers = self._reader.recv(MAX_SIGNALS, socket.MSG_PEEK)
        except OSError:  # the record is empty or closed
            return False
        return len(numbers) == MAX_SIGNALS or any(number in STOP_SIGNALS for number in numbers)

    def close(self) -> None:
        self._stop_recording()
        self._reader.close()
        self._writer.close()

    def _stop_recording(self) -> None:
        earlier, self._earlier = self._earlier, None
        if earlier is not None:
            signal.set_wakeup_fd(earlier)


def end_at_once(first_s: float, number: int, frame: FrameType | None) -> None:
    if number != signal.SIGTERM or time.monotonic() - first_s >= SAME_SIGTERM_S:
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)


def restore_handlers(numbers: Iterable[int]) -> None:
    for number in numbers:
        own, earlier = replaced[number]
        if signal.getsignal(number) == own:
            signal.signal(number, earlier)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=partial(restore_handlers, replaced))
