"""Detects deadlocks, which are cycles of lock requests that wait for each other.

Requests form a graph, in which each request is identified by the revision of its command. An ``Edge`` means that the
request ``waiter`` wants the lock named ``via``, and the request ``blocker`` is in its way. Usually ``blocker`` holds
the lock. If ``is_reserved`` is set, ``blocker`` has only reserved the lock, and is still waiting for other locks.

``find_cycle`` searches this graph, and reads no other state. The search is depth-first with an explicit stack, because
a handler must not hit Python's recursion limit. It stops after ``MAX_STEPS``, so longer cycles are resolved only by the
callers' timeouts.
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
