"""Finds the names that two sorted collections share, such as a process's functions and the jobs that wait for a process.

Either collection may be large, so neither is walked. Each skips ahead to the other's next name, which takes at most as
many rounds as the smaller collection has names.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from typing import Any, TypeAlias

from tauraft.fsm import Table

# Returns the first name of a collection that is not less than the argument, or None if there is no such name.
Seek: TypeAlias = Callable[[str], str | None]


def shared_names(one: Seek, other: Seek, low: str = "", high: str | None = None) -> Iterator[str]:
    """Yield the names of both collections with ``low <= name < high``, in order. The caller may change them meanwhile."""
    found: str | None = low
    while found is not None and (name := one(found)) is not None and (high is None or name < high):
        found = other(name)
        if found == name:
            yield name
            found = name + "\0"


def among(names: Sequence[str]) -> Seek:
    """Seek in ``names``, which must be sorted."""
    return lambda low: names[place] if (place := bisect_left(names, low)) < len(names) else None


def keys_of(table: Table[str, Any]) -> Seek:
    """Seek in the keys of ``table``."""
    return lambda low: next((name for name, _ in table.range(low)), None)


def first_parts_of(table: Table[Any, Any]) -> Seek:
    """Seek in the names with which the tuple keys of ``table`` begin."""
    return lambda low: next((key[0] for key, _ in table.range((low,))), None)
