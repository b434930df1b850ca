"""Decides which errors of the host pass by themselves, and logs them at intervals.

tauraft shares its file descriptors and threads with the application, which may use them all up for a moment. A
long-lived task must then try again after a pause. Every other error still stops the task, and so does a failed sync
with any error code (SAFETY 32). docs/internals/loop.md says what each task does meanwhile.
"""

from __future__ import annotations

import errno
import logging
import math
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Final, TypeVar

R = TypeVar("R")

RETRY_AFTER_S: Final = 0.25
LOG_EVERY_S: Final = 60.0
# A member's health has no state of its own for a shortage, so the doctor recognizes this text in its description.
LACKS_RESOURCES: Final = "lacks file descriptors or memory"
_SHORTAGES: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS, errno.EINTR, errno.EAGAIN})


def is_transient(error: BaseException | None) -> bool:
    """Return whether ``error`` is a temporary shortage of descriptors, threads, processes or the kernel's memory."""
    if isinstance(error, OSError):
        return error.errno in _SHORTAGES
    return isinstance(error, RuntimeError) and error.args == ("can't start new thread",)  # it has no class or code


class ShortageLog:
    """Logs the shortages that delay one activity, at most once in ``LOG_EVERY_S``.

    ``activity`` completes the sentence "cannot ...".
    """

    def __init__(self, log: logging.Logger, activity: str, now_s: Callable[[], float] = time.monotonic) -> None:
        self._log, self._activity, self._now_s = log, activity, now_s
        self._logged_at_s = -math.inf

    def note(self, error: BaseException) -> None:
        if self._now_s() - self._logged_at_s >= LOG_EVERY_S:
            self._logged_at_s = self._now_s()
            self._log.warning(
                "cannot %s at the moment (%s), and will try again. If this lasts, check `ulimit -n`, `ulimit -u` and "
                "the container's limits",
                self._activity,
                str(error),
            )

    @contextmanager
    def tolerated(self) -> Iterator[None]:
        """Log and suppress a shortage in the block, which the caller repeats later. The block must not sync a file."""
        try:
            yield
        except (OSError, RuntimeError) as error:
            if not is_transient(error):
                raise
            self.note(error)

    async def retry(self, work: Callable[[], R], sleep: Callable[[float], Awaitable[object]]) -> R:
        """Return ``work()``, and repeat the call after a pause for as long as it fails with a shortage."""
        while True:
            with self.tolerated():
                return work()
            await sleep(RETRY_AFTER_S)
