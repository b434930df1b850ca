"""Lets a state machine name the records that it keeps only for convenience, so that they never block a write.

``server.state_machine.eviction`` decides when and how many of those records are deleted (docs/internals/quota.md).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, TypeAlias

from tauraft.fsm import FSM, QueryContext, Table

__all__ = ["HistoryRecord", "KeepsHistory"]

# The rows that make up one record, as (table, key) pairs. They are deleted together.
HistoryRecord: TypeAlias = Sequence[tuple[Table[Any, Any], Any]]


class KeepsHistory:
    """A mixin for a state machine with *history*: records that are useful, but that tauraft may delete at any time.

        class Builds(KeepsHistory, FSM, name="acme.builds", version=1):
            builds: Table[str, Build]
            finished: Table[int, str]  # revision -> name

            def evictable(self, context: QueryContext) -> Iterator[HistoryRecord]:
                for revision, name in self.finished.items():
                    yield (self.finished, revision), (self.builds, name)

    tauraft evicts history when the state approaches its quota, and when a command of any plugin would otherwise be
    refused.

    You can add the mixin to a plugin that a cluster already runs. That needs no new version of the state machine.
    """

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        if issubclass(cls, FSM) and cls.evictable is KeepsHistory.evictable:
            raise TypeError(f"{cls.__name__} inherits from KeepsHistory, so it must define evictable(self, context)")

    def evictable(self, context: QueryContext) -> Iterable[HistoryRecord]:
        """Yield the records that tauraft may delete, oldest first.

        A record lists rows of this state machine's own tables. Include its index rows, because no handler runs when the
        record is deleted. Never yield a row on which a guarantee rests, such as an id that prevents a duplicate.

        tauraft reads only as many records as it needs, so write a generator that walks an index. The method must be
        fast, and may only read. If it raises, the error is logged and none of its records are evicted.
        """
        raise NotImplementedError
