# Generated from tauraft_primitives.fencing.handle by `python -m tauraft.util.twin`; change that file, not this one.
"""Fenced commands, each of which is sent in one transaction with a check that a fencing token is still valid.

A handle that only submits commands and queries accepts a ``Fenced`` in place of the cluster object:
``KV(Fenced(cluster, hold.token))``.

The sync version, ``_blocking.py``, is generated from the async version.
"""

from __future__ import annotations

from datetime import timedelta
from typing import Any, TypeVar

from tauraft.fsm import Command, Query
from tauraft.handle import Submitter, Watch, Frame, State, TableName
from tauraft.types import Consistency
from tauraft_primitives.fencing.messages import CheckHold

R = TypeVar("R")
K = TypeVar("K")
V = TypeVar("V")


class Fenced:
    """Submits commands that take effect only while the fencing ``token`` is valid.

    Once the token's lock, lease or other hold has ended, commands raise ``NotHolder``. Queries are not fenced.
    """

    def __init__(self, submitter: Submitter, token: int) -> None:
        self._submitter = submitter
        self._check = CheckHold(token)

    def submit(self, command: Command[R], *, timeout: float | timedelta | None = None) -> R:
        """Submit a command in one transaction with the token check, and return its result.

        - ``command``: The command to submit. A command that may block cannot be in a transaction, and raises
          ``InvalidCommand``.
        - ``timeout``: How many seconds to wait for the cluster. None uses the timeout of the cluster object.
        """
        _, answer = self._submitter.transaction(self._check, command, timeout=timeout)
        return answer

    def query(
        self, query: Query[R], *, consistency: Consistency = "linearizable", timeout: float | timedelta | None = None
    ) -> R:
        return self._submitter.query(query, consistency=consistency, timeout=timeout)

    def transaction(self, *commands: Command[Any], timeout: float | timedelta | None = None) -> tuple[Any, ...]:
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
        """Watch a table, with the same arguments as ``cluster.watch``. Watches only read, so they are not fenced."""
        return self._submitter.watch(
            table, key=key, low=low, high=high, since_revision=since_revision, with_state=with_state
        )
