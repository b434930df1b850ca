"""Checks that a history is linearizable: for each key, some order of the operations must explain all their results.

The checker uses Wing and Gong's backtracking search, with Lowe's cache of (finished operations, state) pairs. At each
step it tries every remaining operation that was called before the earliest return of a remaining operation. Each key is
an independent register, which keeps each search small. An operation with an unknown outcome may take effect at any time
after its call, or never.

These kinds of operation are supported:

- ``put``: the argument is the value, and the result is None.
- ``get``: the result is the value, or None.
- ``cas``: the argument is ``(expected, new)``, and the result is whether the swap succeeded.
- ``add``: the argument is a number, and the result is the new sum.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from tests.simulator.chaos.history import History, Known, Operation

_MISMATCH = object()


class NotLinearizable(AssertionError):
    """No order of the key's operations explains what their clients saw."""


def check_linearizable(history: History) -> None:
    """Raise ``NotLinearizable``, with the key and its operations, if the history of any key is not linearizable."""
    for key in history.named_keys():
        operations = [o for o in history.of_key(key) if o.known is not Known.NOT_APPLIED]
        if not _explainable(operations):
            story = "\n".join(f"  {o}" for o in sorted(operations, key=lambda o: o.called))
            raise NotLinearizable(f"the operations on {key!r} have no order that explains them:\n{story}")


def _after(state: Any, operation: Operation) -> Any:
    """Return the state after ``operation``, or ``_MISMATCH`` if the operation's result contradicts ``state``."""
    is_sure = operation.known is Known.OK
    match operation.kind:
        case "put":
            return operation.argument
        case "get":
            return state if not is_sure or operation.result == state else _MISMATCH
        case "cas":
            expected, new = operation.argument
            succeeds = state == expected
            if is_sure and operation.result != succeeds:
                return _MISMATCH
            return new if succeeds else state
        case "add":
            total = (state or 0) + operation.argument
            return total if not is_sure or operation.result == total else _MISMATCH
        case _:
            raise ValueError(f"unknown kind of operation: {operation.kind}")


def _explainable(operations: Sequence[Operation]) -> bool:
    ordered = sorted(operations, key=lambda o: (o.called, o.latest))
    sure = frozenset(place for place, o in enumerate(ordered) if o.known is Known.OK)
    seen: set[tuple[frozenset[int], Any]] = set()
    stack: list[tuple[frozenset[int], Any]] = [(frozenset(), None)]
    while stack:
        done, state = stack.pop()
        if sure <= done:
            return True
        if (done, state) in seen:
            continue
        seen.add((done, state))
        # An operation can come next only if it was called before any remaining acknowledged operation returned.
        horizon = min(ordered[place].latest for place in sure if place not in done)
        for place, operation in enumerate(ordered):
            if place in done:
                continue
            if operation.called > horizon:
                break
            after = _after(state, operation)
            if after is not _MISMATCH:
                stack.append((done | {place}, after))
    return False
