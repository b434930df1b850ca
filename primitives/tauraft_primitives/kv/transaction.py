"""Encodes a ``kv.transaction`` and decodes its results. The async and sync handles share this code.

The operations are encoded in the caller's process, so an operation that cannot be sent raises an error there. The state
machine decides which branch runs (docs/internals/commands.md), and returns one encoded result for each operation of
that branch. Each result is decoded to the type that its operation declares.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from tauraft.fsm import Command, Query
from tauraft.fsm.checks import encode_batch
from tauraft.handle import decode_part, encode_part
from tauraft_primitives.kv.messages import Compare, Transact, Transacted, TransactionResult


class Transaction:
    """The conditions and operations of a ``kv.transaction``, encoded for sending.

    It can be nested in the ``then`` or ``otherwise`` list of another transaction.
    """

    def __init__(
        self,
        when: Sequence[Compare] = (),
        then: Sequence[Command[Any] | Query[Any] | Transaction] = (),
        otherwise: Sequence[Command[Any] | Query[Any] | Transaction] = (),
    ) -> None:
        for compare in when:
            if not isinstance(compare, Compare):
                raise TypeError(f"each item of when= must be a Compare, not {type(compare).__name__}")
        self._then, self._otherwise = tuple(then), tuple(otherwise)
        self.command = Transact(
            tuple(when), encode_batch(self._then, _part, "then"), encode_batch(self._otherwise, _part, "otherwise")
        )

    def result_of(self, done: Transacted) -> TransactionResult:
        """Decode the results of the operations in the branch that ran."""
        ran = self._then if done.succeeded else self._otherwise
        results = tuple(_result(part, data) for part, data in zip(ran, done.results, strict=True))
        return TransactionResult(done.succeeded, done.revision, results)


def _part(given: Command[Any] | Query[Any] | Transaction) -> bytes:
    if isinstance(given, Transaction):
        return encode_part(given.command)
    if isinstance(given, type) and issubclass(given, Command | Query):
        raise TypeError(f"an operation must be a message, not a class; add parentheses: {given.__qualname__}()")
    if not isinstance(given, Command | Query):
        raise TypeError(
            f"each operation of a transaction must be a Command, Query or Transaction, not {type(given).__name__}"
        )
    return encode_part(given)


def _result(given: Command[Any] | Query[Any] | Transaction, data: bytes) -> Any:
    if isinstance(given, Transaction):
        return given.result_of(decode_part(given.command, data))
    return decode_part(given, data)
