# Generated from tauraft_primitives.counters.handle by `python -m tauraft.util.twin`; change that file, not this one.
"""The handles for counters and unique ids: ``Counter`` and ``Ids``.

An id is never issued twice. ``next`` takes ids from a block that the handle has reserved, so most calls need no commit.
The unused ids of a block are lost when the process exits, so there may be gaps. After a restore, a recovery or the
healing of a split brain, ids jump to about 2 * 10**15, so that they cannot repeat earlier ones.

The sync version, ``_blocking.py``, is generated from the async version.
"""

from __future__ import annotations

import os
from collections import deque
from datetime import timedelta

from tauraft.fsm.checks import check_count
from tauraft.handle import Holder, Submitter, check_name, check_timeout
from tauraft_primitives.counters.messages import Add, Count, Reserve, Reset

MAX_BLOCK = 100_000


class Counter:
    """A named 64-bit counter that starts at 0. Creating the handle does no I/O, and tasks and threads may share it.

    A counter whose value is 0 takes no space.
    """

    def __init__(self, cluster: Submitter, name: str) -> None:
        self.name = check_name(name)
        self._cluster = cluster

    def add(self, n: int = 1, *, timeout: float | timedelta | None = None) -> int:
        """Add to the counter, and return its new value.

        If the result does not fit in 64 bits, this raises ``Refused`` (code ``overflow``) and changes nothing.

        - ``n``: The amount to add, which may be negative.
        - ``timeout``: How many seconds to wait for the cluster. None uses the timeout of the cluster object.
        """
        return self._cluster.submit(Add(self.name, n), timeout=check_timeout(timeout))

    def get(self, *, timeout: float | timedelta | None = None) -> int:
        """Return the counter's value, which is 0 if it was never changed.

        - ``timeout``: How many seconds to wait for the cluster. None uses the timeout of the cluster object.
        """
        return self._cluster.query(Count(self.name), timeout=check_timeout(timeout))

    def reset(self, value: int = 0) -> int:
        """Set the counter to ``value``, and return its previous value."""
        return self._cluster.submit(Reset(self.name, value))


class Ids:
    """A named source of unique integer ids, starting at 1.

    ``block`` is the number of ids that ``next`` reserves at a time. Creating the handle does no I/O, and tasks and
    threads may share it.
    """

    def __init__(self, holder: Holder, name: str, *, block: int = 100) -> None:
        self.name = check_name(name)
        self._holder = holder
        self._block = check_count(block, "block", MAX_BLOCK)
        self._own: deque[int] = deque()
        self._process = os.getpid()  # a forked child must not use its parent's block

    def reserve(self, n: int, *, timeout: float | timedelta | None = None) -> range:
        """Reserve the next ``n`` consecutive ids, and return them as a range.

        Raises ``Refused`` (code ``overflow``) if the ids would not fit in 64 bits.

        - ``n``: How many ids to reserve.
        - ``timeout``: How many seconds to wait for the cluster. None uses the timeout of the cluster object.
        """
        first = self._holder.submit(Reserve(self.name, n), timeout=check_timeout(timeout))
        return range(first, first + n)

    def next(self, *, timeout: float | timedelta | None = None) -> int:
        """Return the next id from the block that this handle has reserved. If none is left, reserve a new block first.

        - ``timeout``: How many seconds to wait for the cluster. None uses the timeout of the cluster object.
        """
        check_timeout(timeout)
        self._holder.whoami()  # raises ``ForkedProcess`` in a forked child that has not started the cluster itself
        if self._process != os.getpid():
            self._own, self._process = deque(), os.getpid()
        while True:
            try:
                return self._own.popleft()
            except IndexError:
                self._own.extend(self.reserve(self._block, timeout=timeout))

    def forget(self) -> bool:
        """Delete the cluster's record of the ids issued under this name. Return False if there was no record.

        Use this only for a name that will not be used again, because its ids would start over.
        """
        self._own.clear()
        return bool(self._holder.submit(Reserve(self.name, 1, forget=True)))
