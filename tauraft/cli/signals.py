"""Handles SIGTERM and Ctrl-C in long-running commands.

The first signal starts a graceful shutdown, and a second one exits at once. A node may wait indefinitely for other
nodes while it starts or closes, so a signal must work at any moment.

Python runs signal handlers in the main thread, between two bytecode instructions. If a signal arrives just before that
thread blocks, or is delivered to another thread, the handler does not run until the blocking call returns.
``heard_while_waiting`` works around this.
"""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from types import FrameType
from typing import Final

from tauraft.util.system import SAME_SIGTERM_S

SIGNALS = (signal.SIGTERM, signal.SIGINT)
# The main thread is interrupted repeatedly, because on a busy machine it may block after the first time.
NUDGES_AFTER_S: Final = (0.01, 0.1, 1.0)


class _ToldToEnd(BaseException):
    """Raised in the main thread by the first SIGTERM or SIGINT, to begin a graceful shutdown."""


@contextmanager
def ended_by_signals() -> Iterator[None]:
    """Exit the ``with`` block on the first SIGTERM or SIGINT, running its cleanup code. Use in the main thread only."""
    for number in SIGNALS:
        signal.signal(number, _end)
    try:
        with heard_while_waiting():
            yield
    except _ToldToEnd:
        pass


@contextmanager
def heard_while_waiting() -> Iterator[None]:
    """Make signal handlers run promptly within the block, even if the main thread is in a blocking call.

    A helper thread notices each signal and interrupts the main thread with SIGURG. Use in the main thread only.
    """
    nudge = signal.SIGURG  # hardly any program uses it, and without a handler it does nothing
    reads, writes = os.pipe()
    os.set_blocking(writes, False)
    waiting, has_ended = threading.get_ident(), threading.Event()

    def interrupt_waits() -> None:
        while number := os.read(reads, 1):
            if number[0] != nudge:
                for pause_s in NUDGES_AFTER_S:
                    if not has_ended.wait(pause_s):
                        signal.pthread_kill(waiting, nudge)

    thread = threading.Thread(target=interrupt_waits, name="tauraft-signals", daemon=True)
    nudge_before = signal.signal(nudge, _do_nothing)
    thread.start()
    fd_before = signal.set_wakeup_fd(writes, warn_on_full_buffer=False)
    try:
        yield
    finally:
        has_ended.set()
        signal.set_wakeup_fd(fd_before)
        os.close(writes)
        thread.join()
        os.close(reads)
        signal.signal(nudge, nudge_before)


def _do_nothing(number: int, frame: FrameType | None) -> None:
    pass


def _end(number: int, frame: FrameType | None) -> None:
    for each in SIGNALS:
        signal.signal(each, partial(_end_at_once, time.monotonic()))
    raise _ToldToEnd


def _end_at_once(first_s: float, number: int, frame: FrameType | None) -> None:
    if number != signal.SIGTERM or time.monotonic() - first_s >= SAME_SIGTERM_S:
        os._exit(128 + number)
