"""Finds memory leaks without knowing in which field they are."""

from __future__ import annotations

import gc


def count_objects(owner: object) -> int:
    """Count the objects that ``owner`` keeps alive, except through classes or functions.

    Numbers and strings are left out, because equal ones may or may not be the same object.
    """
    seen, unvisited = set[int](), [owner]
    while unvisited:
        one = unvisited.pop()
        if id(one) not in seen and not callable(one) and not isinstance(one, int | float | str | bytes):
            seen.add(id(one))
            unvisited += gc.get_referents(one)
    return len(seen)
