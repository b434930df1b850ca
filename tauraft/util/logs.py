"""Provides loggers that keep the application's log handlers off the engine thread.

A handler may take seconds (to send an email, say), raise an exception, or use the cluster itself. On the engine thread,
a slow handler would make the process lose all its locks, an exception would stop its replica, and a cluster call would
deadlock.

The engine thread therefore runs inside ``handled_apart``, which passes its records to a separate thread that calls the
handlers. All other threads call the handlers themselves, as usual.
"""

from __future__ import annotations

import logging
import sys
import threading
import traceback
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from queue import SimpleQueue
from typing import Final

MAX_RECORDS: Final = 10_000  # records queued for slow handlers; further records are dropped and counted
END_TIMEOUT_S: Final = 1.0


def get_logger(name: str) -> logging.Logger:
    """Return a logger, like ``logging.getLogger``, that is safe to use on the engine thread."""
    logger = logging.getLogger(name)
    logger.addFilter(_pass_on)  # adding the same filter twice has no effect
    return logger


@contextmanager
def handled_apart() -> Iterator[None]:
    """Pass the current thread's log records to a background thread for the duration of the ``with`` block.

    On exit, wait at most ``END_TIMEOUT_S`` for the handlers to finish the queued records.
    """
    records = _here.records = _Records()
    try:
        yield
    finally:
        _here.records = None
        records.end()


class _Records:
    """A queue of log records, with the background thread that passes them to the handlers."""

    def __init__(self) -> None:
        self._waiting: SimpleQueue[logging.LogRecord | None] = SimpleQueue()
        self._thread: threading.Thread | None = None
        self._dropped = 0
        self._begin()

    def _begin(self) -> None:
        thread = threading.Thread(target=self._run, name="tauraft-log", daemon=True)
        try:
            thread.start()
        except RuntimeError:  # the process cannot start more threads; the next record tries again
            return
        self._thread = thread

    def put(self, record: logging.LogRecord) -> None:
        if self._waiting.qsize() >= MAX_RECORDS:
            self._dropped += 1
            return
        self._waiting.put(record)
        if self._thread is None:
            self._begin()

    def end(self) -> None:
        self._waiting.put(None)
        if self._thread is not None:
            self._thread.join(END_TIMEOUT_S)

    def _run(self) -> None:
        while (record := self._waiting.get()) is not None:
            logger = logging.getLogger(record.name)
            try:
                logger.handle(record)
                if self._dropped:
                    dropped, self._dropped = self._dropped, 0
                    logger.warning(
                        "%d earlier log messages were dropped because the log handlers are too slow", dropped
                    )
            except Exception:  # a handler failed; report it the way ``logging`` reports its own handler errors
                if logging.raiseExceptions and sys.stderr is not None:
                    with suppress(OSError, ValueError):  # a closed stderr must not end this thread
                        traceback.print_exc()


_here = threading.local()


def _pass_on(record: logging.LogRecord) -> bool:
    """Filter a log record: hand it to the background thread if the current thread is inside ``handled_apart``.

    Return False if the record was handed over, and True if the current thread should call the handlers itself.
    """
    records: _Records | None = getattr(_here, "records", None)
    if records is not None:
        records.put(record)
    return records is None
