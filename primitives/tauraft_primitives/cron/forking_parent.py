"""Warns if a process runs cron jobs and also forks workers that run them, as the master of a preloading server can.

The parent keeps its jobs. It may be an ordinary program whose jobs need its memory, and whose children soon exit.
"""

from __future__ import annotations

import logging
import mmap
import os
from typing import Final

logger: Final = logging.getLogger("tauraft.cron")  # noqa: TID251 - never used on the engine's thread


class ForkingParentWarning:
    """Tracks which process runs the jobs of one cluster object, so that its first forked child can warn."""

    def __init__(self) -> None:
        self._serving_pid: int | None = None
        self._has_warned = mmap.mmap(-1, 1)  # all forked children share this byte

    def serving_begins(self) -> None:
        if self._serving_pid == os.getppid() and not self._has_warned[0]:
            self._has_warned[0] = 1
            logger.warning(
                "the parent process %d runs cron jobs too, because it started the cluster before it forked. If it is a "
                "server's master, start the cluster only in the workers (for gunicorn, in post_worker_init). Otherwise "
                "new workers share the connections that its jobs open, and a job's failed subprocess can report success",
                self._serving_pid,
            )
        self._serving_pid = os.getpid()

    def serving_ends(self) -> None:
        if self._serving_pid == os.getpid():  # a child closes only its own copy of the cluster object
            self._serving_pid = None
