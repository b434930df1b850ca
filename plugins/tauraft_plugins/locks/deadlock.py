"""Detects deadlocks, which are cycles of lock requests that wait for each other.

A request is identified by the revision of its command. An ``Edge`` leads from a waiting request to the request that
blocks it, and ``via`` is the lock that it waits for. ``is_reserved`` means that this lock is free, but reserved for the
blocking request. That request is first in the lock's queue, and is still waiting for other locks.

The search depends only on ``edges``. It is depth-first with an explicit stack, because a handler must not hit Python's
recursion limit. It stops after ``MAX_STEPS``, so longer cycles are resolved only by the callers' timeouts.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from tauraft.records import dataclass

MAX_STEPS: Final = 2_000


@dataclass(frozen=True, slots=True)
class Edge:
    waiter: int
    blocker: int
    via: str
    is_reserved: bool = False


def find_cycle(start: int, edges: Callable[[int], Iterator[Edge]]) -> list[Edge] | None:
    """Return the edges of a cycle that begins and ends at ``start``, or None if none is found."""
    path: list[Edge] = []
    branches = [edges(start)]
    seen = {start}
    for _ in range(MAX_STEPS):
        edge = next(branches[-1], None)
        if edge is None:
            branches.pop()
            if not branches:
                return None
            path.pop()
        elif edge.blocker == start:
            return [*path, edge]
        elif edge.blocker not in seen:
            seen.add(edge.blocker)
            path.append(edge)
            branches.append(edges(edge.blocker))
    return None
