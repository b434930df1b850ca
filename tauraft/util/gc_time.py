"""Measures how long the garbage collector has paused this process, so that nothing else is blamed for its pauses.

The callback is composed of built-in functions and runs no Python code. Python would run a pending signal handler inside
a callback that is written in Python, and discard its exception, so a Ctrl-C during a collection would be lost.
"""

from __future__ import annotations

import gc
import time  # noqa: TID251 - collections take real time, also in a simulation
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import accumulate, repeat
from operator import itemgetter, sub
from typing import Final

# The only element is the duration of all measured collections. Any thread may read it.
total_ns: Final = deque([0], maxlen=1)

_began_ns: Final = deque([0], maxlen=1)
_times_ns: Final[Iterator[int]] = iter(time.monotonic_ns, None)
_durations_ns: Final = map(sub, _times_ns, map(itemgetter(0), repeat(_began_ns)))


class _Phases:
    """Reading ``start`` records the time, and reading ``stop`` adds the time since then to ``total_ns``."""

    start = property(partial(next, map(_began_ns.append, _times_ns)))
    stop = property(partial(next, map(total_ns.append, accumulate(_durations_ns))))


_callback: Final = partial(getattr, _Phases())  # the collector passes the phase, and a dict that serves as the default


_users: Final[set[object]] = set()


@contextmanager
def measuring() -> Iterator[None]:
    """Measure all collections while any such block runs."""
    _users.add(user := object())
    if _callback not in gc.callbacks:
        _began_ns.append(next(_times_ns))  # a collection may be running finalizers in another thread
        gc.callbacks.append(_callback)
    try:
        yield
    finally:
        _users.discard(user)
        if not _users:
            stop_measuring()


def stop_measuring() -> None:
    """Remove the callback. A forked child calls this, because the blocks of its parent's threads never end there."""
    _users.clear()
    with suppress(ValueError):
        gc.callbacks.remove(_callback)
