"""Decides how a hold or claim ends if a database transaction has written under it (SAFETY 126).

Each hold has a ``Use``, which lasts from its acquisition to its release. The modules of
``tauraft_integrations.databases`` report statements, commits and rollbacks to a ``DatabaseTransaction``. A write *ties* the
transaction to each use of the writing code. A tied transaction keeps the hold after its release, or else cannot commit.

This module knows no database library and sends no command. A hold does that in its ``_settle`` method.
"""

from __future__ import annotations

import logging
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from contextvars import ContextVar
from functools import partial
from itertools import count
from typing import Any, Final, Protocol
from weakref import ref

from tauraft import errors
from tauraft.engine.bridge import Work
from tauraft.engine.bridge.scopes import has_ended, scope_here, thread_number
from tauraft.engine.ownership import Acquisitions
from tauraft.engine.running_blocks import blocks_here
from tauraft.fsm.tables.uncollected import never_collect
from tauraft.util.late_imports import import_late

logger: Final = logging.getLogger("tauraft")  # noqa: TID251 - never used on the engine's thread
PRUNE_AFTER: Final = 16  # the least number of new uses between two removals of closed uses from a context

_KEYWORD: Final = re.compile(r"(?:[\s(]|--[^\n]*|/\*.*?\*/)*+(\w*)", re.DOTALL)
_CHANGE: Final = re.compile(r"\b(?:INSERT\s+INTO|DELETE\s+FROM|MERGE\s+INTO|UPDATE\s[^()]*?\bSET)\b", re.IGNORECASE)
_READS: Final = frozenset(
    {"BEGIN", "CLOSE", "DECLARE", "DESCRIBE", "EXPLAIN", "FETCH", "LOCK", "PRAGMA", "RELEASE", "RESET", "ROLLBACK",
     "SAVE", "SAVEPOINT", "SELECT", "SET", "SHOW", "TABLE", "USE", "VALUES"}
)  # fmt: skip

# The libraries whose hooks are not installed yet, and the modules whose import installs them.
_unhooked: Final = {
    "django.db": "tauraft_integrations.databases.django",
    "sqlalchemy.engine": "tauraft_integrations.databases.sqlalchemy",
}
_newest: Final[ContextVar[Use | None]] = ContextVar("tauraft_uses", default=None)
_kept: Final[dict[object, list[Ties]]] = {}  # the holds that only transactions still have, by the key of ``keep``
_numbers: Final = count(1)  # orders the beginnings of uses and transactions


class Held(Protocol):
    """A hold or a claim."""

    _tenure: Any

    def _lost(self) -> errors.TauraftError:
        """Make the error that reports the loss."""

    def _describe(self) -> str:
        """Name the resource for an error message."""

    def _settle(self, is_committed: bool) -> object:
        """End the kept hold, because its transactions have ended. Only blocking holds are kept, so this is not awaited."""


def begin_use(held: Held, ties: Ties | None = None) -> Use | None:
    """Tie the caller's coming writes to ``held``. Return None if the program has imported no database library."""
    if "django.db" not in sys.modules and "sqlalchemy.engine" not in sys.modules:
        return None
    for library, hooks in tuple(_unhooked.items()):
        if library in sys.modules:
            import_late(hooks)
            _unhooked.pop(library, None)
    outer = _newest.get()
    while outer is not None and not outer.is_open:
        outer = outer.outer
    use = Use(held)
    use.outer, use.ties, use.scope, use.number, use.is_closed = outer, ties, scope_here(), next(_numbers), False
    use.until_pruning = PRUNE_AFTER if outer is None else outer.until_pruning - 1
    never_collect(use)  # only an open transaction leads back to it
    _newest.set(use)
    if not use.until_pruning:
        use.until_pruning = PRUNE_AFTER + sum(1 for _ in _open_uses())
    return use


def use_here(held: Held, use: Use | None) -> Use | None:
    """Return the caller's use of ``held``. ``use`` is its use so far, if any, which may be another task's or thread's."""
    if use is None or use.scope == scope_here():
        return use or begin_use(held)
    use.is_closed = True
    return begin_use(held, use.ties)


def kept_here(key: object) -> list[Ties]:
    """Return the holds with this ``key`` that the calling thread's transactions keep."""
    return [ties for ties in tuple(_kept.get(key, ())) if ties.is_kept_here] if _kept else []


def advice_on_kept_holds() -> str:
    """Return a note for a failed wait if the caller's transaction keeps holds, and an empty string otherwise."""
    kept = next((ties for key in tuple(_kept) for ties in kept_here(key)), None)
    if kept is None:
        return ""
    return (
        f"This thread's database transaction has written under {kept.held._describe()}, and so keeps it until the "
        "transaction ends. Commit first, or acquire what the transaction needs at its start, as with lock_all()."
    )


def is_write(statement: str) -> bool:
    """Return whether an SQL statement may change the database. A function that a SELECT calls is not considered."""
    keyword = _keyword(statement)
    return _CHANGE.search(statement) is not None if keyword == "WITH" else keyword not in _READS


class Use(ref[Held]):
    """The time from acquiring a hold to releasing it. Calling this object returns the hold, or None if it was dropped.

    The uses of a context form a list, newest first. The reference is weak, because a context can outlive a hold by far.
    """

    __slots__ = ("is_closed", "number", "outer", "scope", "ties", "until_pruning")
    is_closed: bool
    number: int
    outer: Use | None
    scope: int  # the acquiring task or thread, until ``take_over``
    ties: Ties | None  # set by the first write
    until_pruning: int

    @property
    def is_open(self) -> bool:
        return not self.is_closed and self() is not None

    def take_over(self) -> None:
        """Make this use the caller's, who is about to end the hold outside any block, and may have been handed it."""
        self.scope = Acquisitions.caller(scope_here())

    def uncommitted(self) -> Ties | None:
        """Return the ties to the transactions that the release must respect, or None if there are none."""
        ties = self.ties
        if ties is None or self.is_closed or not ties.held._tenure.is_own:
            return None
        for transaction, writer in tuple(ties.writers.items()):
            # ``has_writes`` comes last, because it must not read a session that another thread is using.
            if (writer != self.scope and self._is_outlived_by(transaction, writer)) or not transaction.has_writes():
                ties.writers.pop(transaction, None)
        return ties if any(not transaction.is_excused for transaction in tuple(ties.writers)) else None

    def _is_outlived_by(self, transaction: DatabaseTransaction, writer: int | None) -> bool:
        if writer is not None:
            return not has_ended(writer)
        return transaction.thread is not None and transaction.number > self.number

    def close(self, *, is_harmless: bool = False) -> None:
        """Record that the hold is over. Unless that ``is_harmless``, the tied transactions can no longer commit."""
        if (ties := self.ties) is not None and not self.is_closed:
            if is_harmless:
                ties.writers.clear()
            else:
                self.uncommitted()
                ties.refusal = ties.held._lost if ties.held._tenure.refuses_calls else ties.early_release
        self.is_closed, self.ties = True, None


class Ties:
    """The open transactions that have written under one hold."""

    def __init__(self, held: Held) -> None:
        self._held = ref(held)  # the tied transactions have the strong references
        # The task or thread that wrote. It is None for a thread other than the one that acquired the hold.
        self.writers: dict[DatabaseTransaction, int | None] = {}
        self.refusal: Callable[[], errors.TauraftError] | None = None
        self.is_undone = False  # a rollback has undone the work before the release
        # While the hold is kept, this has one item. The thread that pops it settles the hold or takes it again.
        self._keeping: list[tuple[object, Work]] = []

    @property
    def held(self) -> Held:
        held = self._held()
        assert held is not None
        return held

    @property
    def can_keep(self) -> bool:
        return all(transaction.thread is not None for transaction in tuple(self.writers))

    @property
    def is_kept_here(self) -> bool:
        here = thread_number()
        return any(transaction.thread == here for transaction in tuple(self.writers)) and self.held._tenure.is_own

    def early_release(self) -> errors.InvalidArgument:
        """Make the error for a hold that ends before the commit, and that its transaction cannot keep."""
        libraries = " and ".join(sorted({transaction.library for transaction in tuple(self.writers)}))
        return errors.InvalidArgument(
            f"expected the {libraries} transaction that has written under {self.held._describe()} to commit first, but "
            "it was still open at the release. Another process could then read the old rows, or a rollback could lose "
            "the work. Commit inside the block, or make unrelated writes outside it"
        )

    def keep(self, use: Use, held: Held, key: object) -> None:
        """End ``use``, and leave ``held`` to the tied transactions. ``kept_here(key)`` finds it until they end."""
        use.is_closed, use.ties = True, None
        self._held, self.is_undone = ref(held), False
        for transaction in tuple(self.writers):
            transaction.note_release(self)
        _kept.setdefault(key, []).append(self)
        self._keeping.append((key, held._tenure.leaving()))
        self.settle_if_free()  # another thread may have committed meanwhile

    def take(self) -> bool:
        """Take the kept hold away from its transactions, which stay tied. Return False if it is not kept."""
        try:
            key, leaving = self._keeping.pop()
        except IndexError:
            return False
        with suppress(KeyError, ValueError):
            _kept[key].remove(self)
            if not _kept[key]:
                del _kept[key]
        leaving.ended()
        return True

    def settle_if_free(self) -> None:
        if self.writers or not self._keeping or not self.held._tenure.is_own:
            return
        leaving = self.held._tenure.leaving()  # a ``close`` in another thread must find the command
        try:
            if self.take():
                self.held._settle(not self.is_undone)
        except errors.TauraftError as error:  # raising it would make a committed transaction look failed
            logger.warning("the cluster has not confirmed the end of %s: %s", self.held._describe(), error)
        finally:
            leaving.ended()

    def check(self) -> None:
        tenure = self.held._tenure
        if not tenure.is_own:
            return
        if self.refusal is not None:
            raise self.refusal()
        if tenure.refuses_calls and (tenure.kind != "claim" or self._keeping or _is_in_block_of(tenure)):
            error = self.held._lost()
            error.add_note("The database transaction has written under it, so it cannot commit.")
            raise error

    def check_after_commit(self) -> None:
        """Report a late loss of a kept hold, as the end of its block would have. The cluster judges a claim itself."""
        tenure = self.held._tenure
        if self._keeping and tenure.is_own and tenure.kind != "claim" and tenure.refuses_calls:
            error = self.held._lost()
            error.add_note("The database transaction has committed, but possibly after the next holder had begun.")
            raise error


class DatabaseTransaction:
    """One transaction of a database library. Its methods are called by whichever thread is using the connection.

    - ``library`` is the name for error messages.
    - ``keeps_holds`` promises that the transaction ends in the calling thread.
    - ``is_new`` says that the transaction begins now.
    - ``has_writes`` is asked at a release and a commit, if the writes cannot be seen when they are made.
    """

    def __init__(
        self,
        library: str,
        *,
        keeps_holds: bool = False,
        is_new: bool = False,
        has_writes: Callable[[], bool] = lambda: True,
    ) -> None:
        self.library = library
        self.thread = thread_number() if keeps_holds else None
        self.number = next(_numbers) if is_new else 0
        self.has_writes = has_writes
        self.is_excused = False  # a release does not raise for the writes so far, but it still prevents their commit
        self._tied: list[Ties] = []
        self._holds: list[Held] = []  # keeps those of ``_tied`` from being collected
        self._undo: list[Callable[[], object]] = []
        self._savepoints: dict[str, int] = {}  # the length of ``_undo`` at each savepoint

    @staticmethod
    def may_be_tied() -> bool:
        """Return whether the calling code has a hold or claim, to which a write would tie its transaction."""
        return next(_open_uses(), None) is not None

    def executed(self, statement: str) -> None:
        """Record an SQL statement that has succeeded."""
        keyword = _keyword(statement)
        if keyword in ("SAVE", "SAVEPOINT"):
            self._savepoints[statement.split()[-1]] = len(self._undo)
        elif keyword == "ROLLBACK":
            length = self._savepoints.get(statement.split()[-1], 0)  # an unknown savepoint precedes every tie
            while len(self._undo) > length:
                self._undo.pop()()
        elif self.may_be_tied() and is_write(statement):
            self.wrote()

    def wrote(self) -> None:
        """Tie this transaction to the holds and claims of the calling code."""
        here = scope_here()
        other = None if here == thread_number() else here
        for use in _open_uses():
            held, is_own = use(), use.scope == here
            if held is None or (use.ties is not None and use.ties.writers.get(self) == use.scope):
                self._end_excuse()
                continue
            tenure = held._tenure
            if not tenure.is_own:
                continue
            is_abandoned = tenure.kind != "claim" and tenure.refuses_calls  # a late acknowledgement may still succeed
            if (is_abandoned or not is_own) and not _is_in_block_of(tenure):
                continue
            ties = use.ties = use.ties or Ties(held)
            if self not in ties.writers:
                self._tied.append(ties)
                self._holds.append(held)
                self._undo.append(partial(self._untie, ties))
            ties.writers[self] = here if is_own else other
            self._end_excuse()

    def _end_excuse(self) -> None:
        if self.is_excused:
            self.is_excused = False
            self._undo.append(partial(setattr, self, "is_excused", True))

    def note_release(self, ties: Ties) -> None:
        self._holds.append(ties.held)
        self._undo.append(partial(setattr, ties, "is_undone", True))

    def check(self) -> None:
        """Raise if this transaction must not commit. The caller must then roll it back."""
        if self._tied and self.has_writes():
            for ties in self._tied:
                if self in ties.writers:
                    ties.check()

    def end(self, *, is_committed: bool) -> None:
        """Settle the holds that only this transaction still keeps. Raise if one was lost during the commit."""
        tied, self._tied, self._undo, self._savepoints = self._tied, [], [], {}
        with ExitStack() as settlements:  # it goes on with the others if one is interrupted
            settlements.callback(self._holds.clear)
            for ties in reversed(tied):
                settlements.callback(self._untie, ties, is_committed=is_committed)
            for ties in tied:
                if is_committed and self in ties.writers:
                    ties.check_after_commit()

    def _untie(self, ties: Ties, *, is_committed: bool = False) -> None:
        if self in ties.writers:
            ties.is_undone |= not is_committed
            ties.writers.pop(self, None)
            ties.settle_if_free()


def _open_uses() -> Iterator[Use]:
    """Yield the uses of the calling context, and unlink the closed ones."""
    use = _newest.get()
    while use is not None:
        outer = use.outer
        while outer is not None and not outer.is_open:
            outer = use.outer = outer.outer
        if use.is_open:
            yield use
        use = outer


def _is_in_block_of(tenure: object) -> bool:
    return any(block.tenure is tenure for block in blocks_here())


def _keyword(statement: str) -> str:
    found = _KEYWORD.match(statement)
    assert found is not None
    return found[1].upper()
