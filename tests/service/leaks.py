"""Finds memory leaks without knowing in which field they are."""

from __future__ import annotations

import gc
from collections.abc import Collection


def count_objects(owner: object, *, apart_from: Collection[object] = ()) -> int:
    """Count the objects that ``owner`` keeps alive, except through ``apart_from``, classes or functions.

    Numbers and strings are left out, because equal ones may or may not be the same object.
    """
    seen, unvisited = {id(one) for one in apart_from}, [owner]
    while unvisited:
        one = unvisited.pop()
        if id(one) not in seen and not callable(one) and not isinstance(one, int | float | str | bytes):
            seen.add(id(one))
            unvisited += gc.get_referents(one)
    return len(seen) - len(apart_from)
