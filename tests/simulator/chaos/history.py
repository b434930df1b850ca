"""Records the clients' operations, with the time of each call and return.

Times are in simulated seconds. If a client never learned the outcome of an operation, ``known`` is ``Known.UNKNOWN``.
Such an operation may take effect at any time after its call.
"""

from __future__ import annotations

import math
from dataclasses import replace
from enum import Enum
from typing import Any

from tauraft.records import dataclass


class Known(Enum):
    OK = "ok"
    NOT_APPLIED = "not-applied"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class Operation:
    """One call by a client. ``checkers.linearizability`` lists the kinds, with their arguments and results."""

    client: str
    kind: str
    key: str
    argument: Any
    result: Any
    called: float
    returned: float
    known: Known

    @property
    def latest(self) -> float:
        """The latest time at which the operation can have taken effect."""
        return math.inf if self.known is Known.UNKNOWN else self.returned


class History:
    """Operations in the order in which they ended. One with an unknown outcome ends when its client gives up."""

    def __init__(self) -> None:
        self.operations: list[Operation] = []

    def add(self, operation: Operation) -> None:
        self.operations.append(operation)

    def of_key(self, key: str) -> list[Operation]:
        return [operation for operation in self.operations if operation.key == key]

    def branch(self, read: Operation) -> History:
        """Return the history of one key as a copy of the cluster continues it, if the copy was taken during ``read``.

        The copy decides for itself about the operations that were still pending, and never receives the later ones.
        """
        branch = History()
        for one in self.of_key(read.key):
            if one.called <= read.returned:
                branch.add(one if one.returned < read.called else replace(one, known=Known.UNKNOWN))
        branch.add(read)
        return branch

    def named_keys(self) -> list[str]:
        return sorted({operation.key for operation in self.operations})
