# Generated from tauraft_primitives.fencing.handle by `python -m tauraft.twin`; change that file, not this one.
"""Commands that depend on a hold: each is sent in one transaction with the question whether the hold is in force.

``Fenced`` is a submitter, so any handle can use it: ``KV(Fenced(cluster, hold.token))``.

The sync version, ``_blocking.py``, is generated from this file.
"""

from __future__ import annotations

from typing import Any, TypeVar

from tauraft.fsm import Command, Query
from tauraft.handle import Submitter, Watch, Frame, State, TableName
from tauraft.types import Consistency
from tauraft_primitives.fencing.messages import CheckHold

R = TypeVar("R")
K = TypeVar("K")
V = TypeVar("V")


class Fenced:
    """A submitter whose commands are refused (``NotHolder``) unless the hold with this ``token`` is in force. Queries are not fenced."""

    def __init__(self, submitter: Submitter, token: int) -> None:
        self._submitter = submitter
        self._check = CheckHold(token)

    def submit(self, command: Command[R], *, timeout: float | None = None) -> R:
        """Send it in one transaction with the check. So commands that wait are refused (``InvalidCommand``)."""
        _, answer = self._submitter.transaction(self._check, command, timeout=timeout)
        return answer

    def query(
        self, query: Query[R], *, consistency: Consistency = "linearizable", timeout: float | None = None
    ) -> R:
        return self._submitter.query(query, consistency=consistency, timeout=timeout)

    def transaction(self, *commands: Command[Any], timeout: float | None = None) -> tuple[Any, ...]:
        _, *answers = self._submitter.transaction(self._check, *commands, timeout=timeout)
        return tuple(answers)

    def watch(
        self,
        table: TableName[K, V],
        *,
        key: K | None = None,
        low: K | None = None,
        high: K | None = None,
        since_revision: int | None = None,
        with_state: bool = False,
    ) -> Watch[Frame[K, V] | State[K, V]]:
        """Watching changes nothing, and is not fenced."""
        return self._submitter.watch(
            table, key=key, low=low, high=high, since_revision=since_revision, with_state=with_state
        )
