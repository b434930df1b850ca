"""Keeps a released hold or claim until the database transactions that have written under it have ended (SAFETY 126).

A write *ties* its transaction to each hold that the writing code has. If the hold is released while a tied transaction
is open, that transaction *keeps* the hold. ``transactions.py`` makes the ties, and the hold's ``_settle`` method sends
the command that ends it.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final
from weakref import ref

from tauraft import errors
from tauraft.engine.running_blocks import blocks_here
from tauraft.handle import Work, never_collect
from tauraft.util.logs import get_logger

if TYPE_CHECKING:
    from tauraft.engine.bridge import SignalState
    from tauraft.holds.acquisitions import Acquisition, LocalOwner
    from tauraft.holds.transactions import DatabaseTransaction

logger: Final = get_logger("tauraft")

type Key = tuple[Any, object]  # a cluster object, and what it holds


class Ties:
    """The open transactions that have written under one grant. They have the strong references to its acquisition."""

    __slots__ = ("_releaser", "confirmed", "held", "is_undone", "keeping", "kept_by", "writers")

    def __init__(self, held: Acquisition) -> None:
        self.held: Callable[[], Any] = ref(held)
        self.writers: dict[DatabaseTransaction, bool] = {}  # False if the transaction does not keep the hold
        self.is_undone = False  # a rollback has undone the work before the release
        self.kept_by: tuple[object, ...] = ()  # the clients of the transactions that kept it at its last release
        # While the hold is kept, this has one item. The thread that pops it settles the hold or takes it again.
        self.keeping: list[tuple[Key, Work]] = []
        self.confirmed: SignalState | None = None  # set when the cluster has answered the result or acknowledgement
        self._releaser: LocalOwner | None = None
        for part in self, self.held, self.keeping:  # only an open transaction leads back to these
            never_collect(part)

    def dissolve(self, *, keeps_writers: bool) -> None:
        """Forget all transactions, or with ``keeps_writers`` only those that turn out to have changed nothing."""
        for transaction in tuple(self.writers):
            if not (keeps_writers and transaction.has_writes()):
                self.writers.pop(transaction, None)

    def keepers(self) -> list[DatabaseTransaction]:
        """Return the transactions that keep the hold, or would keep it after a release."""
        return [
            one
            for one, keeps in tuple(self.writers.items())
            if (keeps or one.is_committing) and self.held()._tenure.is_own and (self.keeping or one.has_writes())
        ]

    def goes_back_to(self, caller: LocalOwner) -> bool:
        """Return whether ``caller`` may take the kept hold again, because it would otherwise wait for itself."""
        return all(one.is_here or (self._releaser is caller and one.may_be_lent()) for one in self.keepers())

    def keep(self, held: Acquisition, key: Key, releaser: LocalOwner) -> None:
        """Leave ``held`` to the tied transactions. ``kept_holds(*key)`` finds it until they end."""
        self.held, self.is_undone = ref(held), False
        self._releaser = None if sys.exception() else releaser  # the thread of a cancelled block may still work
        kept_by, self.kept_by = self.kept_by, tuple(one.client for one in self.keepers())
        for transaction in tuple(self.writers):
            transaction.note_release(self, key)
        self.keeping.append((key, held._tenure.leaving()))
        for transaction in tuple(self.writers):
            # A transaction that is waiting for this hold would wait for itself. If it has only lent a hold that it
            # keeps to another caller, its rows still need that hold, so its wait must time out instead.
            callers = (held._local_owner,) if transaction.client in kept_by else tuple(transaction.callers)
            if any(
                (getattr(key[0], "namespace", None), key[1]) in caller.waits_for and caller in transaction.callers
                for caller in callers
            ):
                self.writers.pop(transaction, None)
        self.settle_if_free()  # another thread may also have committed meanwhile

    def take(self) -> bool:
        """Take the kept hold away from its transactions, which stay tied. Return False if it is not kept."""
        try:
            self.keeping.pop()[1].ended()
        except IndexError:
            return False
        return True

    def settle_if_free(self) -> None:
        """End the hold if it is released, and no transaction keeps it any more."""
        held = self.held()
        if not self.keeping or not held._tenure.is_own or self.keepers():
            return
        leaving = held._tenure.leaving()  # a ``close`` in another thread must find the command
        try:
            if self.take():
                self.confirmed = held._settle(not self.is_undone)
        except errors.TauraftError as error:  # raising it would make a committed transaction look failed
            logger.warning("the cluster has not confirmed the end of %s: %s", held._describe(), error)
        finally:
            leaving.ended()

    def check(self, transaction: DatabaseTransaction, *, has_committed: bool = False) -> None:
        """Raise if the hold is over. A program may let a hold expire, so that counts only in its block or once kept."""
        tenure = self.held()._tenure
        if has_committed:  # the cluster judges a claim itself
            is_over = self.keeping and tenure.refuses_calls and tenure.kind != "claim"
            note = "The database transaction has committed, but possibly after the next holder had begun."
        else:
            may_expire = tenure.kind == "claim" or (tenure._ttl_ns is not None and tenure._renewal is None)
            is_needed = not may_expire or self.keeping or any(block.tenure is tenure for block in blocks_here())
            is_given_up = not (self.writers.get(transaction, True) or tenure.ties)  # it may end at any moment
            is_over = tenure.has_ended or is_given_up or (tenure.refuses_calls and is_needed)
            note = f"The database transaction has written under it, so it cannot commit. {transaction.cause}".strip()
        if is_over and tenure.is_own and transaction in self.writers:
            error = self.held()._lost()
            error.add_note(note)
            raise error
