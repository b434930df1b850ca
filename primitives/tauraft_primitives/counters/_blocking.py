# Generated from tauraft_primitives.counters.handle by `python -m tauraft.twin`; change that file, not this one.
"""The handles of counters and ids: ``Counter``, ``Ids``.

An id is given out only once, ever. ``next`` takes it from a block that this handle has reserved, so most ids need no commit. The rest of a
block is lost when the process ends, so there may be gaps.

The sync version, ``_blocking.py``, is generated from this file.
"""

from __future__ import annotations

import os
from collections import deque

from tauraft.fsm.checks import check_count
from tauraft.handle import Holder, Submitter, check_name, check_timeout
from tauraft_primitives.counters.messages import Add, Count, Reserve, Reset

MAX_BLOCK = 100_000


class Counter:
    """A number by name, 0 at first. Made without I/O; may be shared by tasks and threads."""

    def __init__(self, cluster: Submitter, name: str) -> None:
        self.name = check_name(name)
        self._cluster = cluster

    def add(self, n: int = 1, *, timeout: float | None = None) -> int:
        """Add ``n``, which may be negative, and return the sum. Raises ``Refused`` (``overflow``), nothing changed."""
        return self._cluster.submit(Add(self.name, n), timeout=check_timeout(timeout))

    def get(self, *, timeout: float | None = None) -> int:
        """The sum; 0 when nobody has added to it."""
        return self._cluster.query(Count(self.name), timeout=check_timeout(timeout))

    def reset(self, value: int = 0) -> int:
        """Set it to ``value``, and return what it was."""
        return self._cluster.submit(Reset(self.name, value))


class Ids:
    """Unique ids by name, from 1. Made without I/O; may be shared by tasks and threads. ``block``: how many ``next`` fetches."""

    def __init__(self, holder: Holder, name: str, *, block: int = 100) -> None:
        self.name = check_name(name)
        self._holder = holder
        self._block = check_count(block, "block", MAX_BLOCK)
        self._own: deque[int] = deque()
        self._process = os.getpid()  # a forked child must not use its parent's block

    def reserve(self, n: int, *, timeout: float | None = None) -> range:
        """``n`` ids in a row that nobody else gets, right after the block reserved before. Raises ``Refused`` (``overflow``)."""
        first = self._holder.submit(Reserve(self.name, n), timeout=check_timeout(timeout))
        return range(first, first + n)

    def next(self, *, timeout: float | None = None) -> int:
        """The next id of this handle's block; a new block is reserved when that is used up."""
        check_timeout(timeout)
        self._holder.whoami()  # raises ``ForkedProcess`` in a forked child that has not started its own
        if self._process != os.getpid():
            self._own, self._process = deque(), os.getpid()
        while True:
            try:
                return self._own.popleft()
            except IndexError:
                self._own.extend(self.reserve(self._block, timeout=timeout))
