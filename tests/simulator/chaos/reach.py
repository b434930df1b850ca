"""Counts how often the product reaches each of its mechanisms during a chaos run.

A count comes from a call of one of the product's own functions, so it shows what happened and not what the run tried.
Every replica counts, also when it replays its log.

To add a mechanism, add a line to ``mechanisms.MECHANISMS``, and a step that forces it to ``forced/``.
``test_seeds.py`` fails if no forced plan reaches a mechanism.
"""

from __future__ import annotations

import inspect
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import wraps
from typing import Any, NamedTuple
from unittest.mock import patch

from tauraft.records import dataclass


class Call(NamedTuple):
    """A call that has returned. For a method, ``arguments[0]`` is the object."""

    arguments: tuple[Any, ...]
    result: Any


@dataclass(frozen=True, slots=True)
class Mechanism:
    """A mechanism, which counts as reached each time that a function of the product returns.

    Attributes:
        name: The mechanism's row in the table.
        owner: The class or module in which callers look the function up.
        function: The name of the function, which may be async.
        when: Only calls for which this returns a true value count.
        changes: If it is set, only calls that change this value count. It receives the function's first argument.
    """

    name: str
    owner: Any
    function: str
    when: Callable[[Call], object] = lambda call: True
    changes: Callable[[Any], object] | None = None


@contextmanager
def counting(mechanisms: Iterable[Mechanism]) -> Iterator[Counter[str]]:
    """Count the mechanisms by name, in the whole process, for the duration of the block."""
    counts = Counter[str]()
    with ExitStack() as patches:
        for mechanism in mechanisms:
            patches.enter_context(patch.object(mechanism.owner, mechanism.function, _counted(mechanism, counts)))
        yield counts


def _counted(mechanism: Mechanism, counts: Counter[str]) -> Callable[..., Any]:
    function, changes = getattr(mechanism.owner, mechanism.function), mechanism.changes

    def count(arguments: tuple[Any, ...], result: Any, before: object) -> None:
        if (changes is None or changes(arguments[0]) != before) and mechanism.when(Call(arguments, result)):
            counts[mechanism.name] += 1

    def call(*arguments: Any, **options: Any) -> Any:
        before = changes and changes(arguments[0])
        result = function(*arguments, **options)
        count(arguments, result, before)
        return result

    async def call_async(*arguments: Any, **options: Any) -> Any:
        before = changes and changes(arguments[0])
        result = await function(*arguments, **options)
        count(arguments, result, before)
        return result

    return wraps(function)(call_async if inspect.iscoroutinefunction(function) else call)


def never_reached(names: Iterable[str], runs: Sequence[Mapping[str, int]]) -> list[str]:
    """Return the names of the mechanisms that none of the runs has counted."""
    return [name for name in names if not any(counts.get(name) for counts in runs)]


def table(names: Iterable[str], runs: Sequence[Mapping[str, int]]) -> str:
    """Return a Markdown table of how many of the runs reached each mechanism, and how many times in all."""
    rows = [("Mechanism", "Seeds", "Times"), ("---", "---:", "---:")]
    for name in names:
        found = [counts.get(name, 0) for counts in runs]
        rows.append((name, str(sum(map(bool, found))), str(sum(found))))
    width = max(len(row[0]) for row in rows)
    return "\n".join(f"| {name:<{width}} | {seeds:>5} | {times:>8} |" for name, seeds, times in rows)
