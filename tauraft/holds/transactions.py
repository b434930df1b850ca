"""Follows each database transaction, and ties it to the holds under which it writes (SAFETY 126).

The modules of ``tauraft_integrations.databases`` report statements, commits and rollbacks to a ``DatabaseTransaction``.
This module knows no database library. It also limits the waits and the idle time that could block others for good.
``ties.py`` decides when a kept hold ends.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from datetime import timedelta
from functools import partial
from typing import Any, Final
from weakref import WeakSet

from tauraft import errors
from tauraft.engine.bridge.scopes import loop_here, thread_number
from tauraft.fsm.holds import WouldWait
from tauraft.holds.acquisitions import Acquisition, LocalOwner, ties_here
from tauraft.holds.ties import Key, Ties, logger
from tauraft.types import as_seconds

WAIT_LIMIT_S: Final = 30.0  # for a wait that may be part of a deadlock which neither the database nor the cluster sees
CONFIRMATION_S: Final = 10.0  # how long a blocking commit waits for the cluster, after which the engine goes on trying
IDLE_LIMIT_S: Final = 60  # how long a transaction that may have been abandoned keeps its holds
_ADVICE: Final = (
    "An open database transaction of this process keeps its rows, and the holds under which it has written. Commit it "
    "first, acquire before you write, or start the task that writes outside the hold's block. Without timeout=, such a "
    f"wait is limited to {WAIT_LIMIT_S:g} s."
)

_KEYWORD: Final = re.compile(r"(?:[\s(]|--[^\n]*|/\*.*?\*/)*+(\w*)", re.DOTALL)
_COMMENT: Final = re.compile(r"--[^\n]*|/\*.*?\*/|;", re.DOTALL)
_CHANGE: Final = re.compile(r"\b(?:INSERT\s+INTO|DELETE\s+FROM|MERGE\s+INTO|UPDATE\s[^()]*?\bSET)\b", re.IGNORECASE)
_ROW_LOCK: Final = re.compile(r"\bFOR\s+(?:NO\s+KEY\s+|KEY\s+)?(?:UPDATE|SHARE)\b", re.IGNORECASE)
_READS: Final = frozenset(
    {"BEGIN", "CLOSE", "DECLARE", "DESCRIBE", "EXPLAIN", "FETCH", "LOCK", "PRAGMA", "RELEASE", "RESET", "SELECT", "SET",
     "SHOW", "TABLE", "USE", "VALUES", "WITH"}
)  # fmt: skip

_blocking: Final[WeakSet[DatabaseTransaction]] = WeakSet()  # the open transactions for which others may be waiting


def kept_holds(holder: object, what: str) -> list[Any]:
    """Return the released holds on ``what``, such as ``"lock 'a'"``, that the caller's database transaction keeps.

    Call ``_take_again()`` on one of them instead of waiting for it.
    """
    kept = {ties: None for one in _blocking for ties in one.kept_as((holder, what))} if _blocking else ()
    return [ties.held() for ties in kept if ties.goes_back_to(LocalOwner.here())]


def was_left_to_transaction(holder: object, what: str) -> bool:
    """Return whether a transaction keeps a hold on ``what``, or may not have sent its release yet."""
    left = (ties.held() for one in _blocking for ties in tuple(one._kept.get((holder, what), ())))
    return bool(_blocking) and any(held is not None and held._tenure.ties is None for held in left)


@contextmanager
def waiting_for(holder: object, *resources: str, timeout: float | timedelta | None) -> Iterator[float | None]:
    """Enclose a wait for ``resources``, such as ``"lock 'a'"``, and yield the timeout that the wait must use.

    That is ``timeout``, or 30 s if it is None and the wait may deadlock with a database transaction. ``acquire_hold``
    already does this. Call ``kept_holds`` inside the block, so that a hold which is kept meanwhile is not missed.
    Ctrl-C can interrupt the block's exit, so release in that case what the block has acquired.
    """
    timeout = as_seconds(timeout)
    if not _blocking:
        yield timeout
        return
    caller, keys = LocalOwner.here(), tuple((holder, resource) for resource in resources)
    is_blocking = any(one.is_here for one in _blocking)
    # A transaction that any thread may end can be the caller's, or can need the caller's thread of a pool to commit.
    is_kept = any(one.thread is None and one.kept_as(key) for one in _blocking for key in keys)
    earlier = caller.waits_for
    try:
        # The hold may have been acquired through another object of the same cluster.
        caller.waits_for += tuple((getattr(holder, "namespace", None), resource) for resource in resources)
        yield WAIT_LIMIT_S if timeout is None and (is_blocking or is_kept) else timeout
    except (errors.WaitTimeout, errors.Deadlock, errors.UpgradeRefused, WouldWait) as error:
        if (is_blocking or is_kept) and _ADVICE not in getattr(error, "__notes__", ()):
            error.add_note(_ADVICE)
        raise
    finally:
        caller.waits_for = earlier


def before_statement(client: object, database: object) -> None:
    """Raise if the caller has taken a hold again that another client keeps, whose rows ``client`` cannot see."""
    for ties in ties_here() if any(one._kept for one in _blocking) else ():
        for other in ties.keepers() if ties.kept_by else ():
            if other.client != client and other.client in ties.kept_by and other.database in (None, database):
                raise errors.InvalidArgument(
                    f"this statement would read old rows: another session or connection has written under "
                    f"{ties.held()._describe()}, and keeps it because its transaction is still open. End that "
                    "transaction before you acquire again, or use one session for both blocks"
                )


def is_write(statement: str) -> bool:
    """Return whether an SQL statement may change the database. A function that a SELECT calls is not considered."""
    return _keyword(statement) not in _READS or _CHANGE.search(statement) is not None


class DatabaseTransaction:
    """One transaction of a database library. Its methods are called by whichever thread is using the connection.

    - ``client`` identifies the session or connection that sees the transaction's uncommitted rows.
    - ``database`` identifies their database, or is None if that is unknown.

    The transaction is certain to end, and in the thread that creates this object. If any thread may end it, or none, a
    subclass sets ``thread`` to None and overrides ``activity``.
    """

    def __init__(self, client: Any, database: object) -> None:
        self.client, self.database = client, database
        self.thread: int | None = thread_number()
        self.callers: set[LocalOwner] = set()  # those that have written in it
        self.is_committing = False
        self.cause = ""  # why it has stopped keeping its holds
        self._tied: dict[Ties, Acquisition] = {}
        self._kept: dict[Key, dict[Ties, None]] = {}  # it may no longer keep some of these
        self._watchers: set[object] = set()  # the cluster objects whose engines check that it is not abandoned
        self._undo: list[Callable[[], object]] = []
        self._savepoints: dict[str, int] = {}  # the length of ``_undo`` at each savepoint

    @property
    def is_here(self) -> bool:
        return self.thread == thread_number() or LocalOwner.here() in self.callers

    def may_be_lent(self) -> bool:
        """Return whether the caller may have let helpers write in this transaction, and may end it itself.

        Any other thread ends its own transaction, so the caller can wait for that.
        """
        return LocalOwner.last_thread() in self.callers

    def has_writes(self) -> bool:
        """Return False if what the transaction has recorded turns out to change nothing."""
        return True

    def activity(self) -> object:
        """Return an object that changes whenever the transaction is used, or None if the program has dropped it."""
        raise NotImplementedError

    def kept_as(self, key: Key) -> list[Ties]:
        return [ties for ties in tuple(self._kept.get(key, ())) if ties.keeping and self in ties.writers]

    def executed(self, statement: str, flushed: DatabaseTransaction | None = None) -> None:
        """Record an SQL statement that has succeeded. It may send the changes that ``flushed`` has recorded."""
        keyword = _keyword(statement)
        if keyword in ("SAVE", "SAVEPOINT"):
            self._savepoints[_last_word(statement)] = len(self._undo)
        elif keyword == "ROLLBACK":
            length = self._savepoints.get(_last_word(statement), 0)  # an unknown savepoint precedes every tie
            while len(self._undo) > length:
                self._undo.pop()()
        elif keyword == "COMMIT":
            self.end(is_committed=True)
        elif is_write(statement):
            passed_on = [ties for ties in flushed._tied if flushed in ties.writers] if flushed else []
            self.wrote(ties_here() + passed_on)
        elif keyword == "LOCK" or _ROW_LOCK.search(statement):
            self.wrote([])

    def wrote(self, holds: list[Ties]) -> None:
        """Record that others may now have to wait for this transaction, and tie it to ``holds``."""
        _blocking.add(self)
        self.callers.add(LocalOwner.here())
        for ties in holds:
            if not (keeps := ties.writers.get(self)) and (held := ties.held()) is not None:
                self._tied[ties], ties.writers[self] = held, True
                self._undo.append(partial(self._untie if keeps is None else self.stop_keeping, ties))
                for key, _ in tuple(ties.keeping):
                    self.note_release(ties, key)

    def note_release(self, ties: Ties, key: Key) -> None:
        self._undo.append(partial(setattr, ties, "is_undone", True))
        self._tied[ties] = ties.held()
        self._kept.setdefault(key, {})[ties] = None
        if self.thread is None and key[0] not in self._watchers:
            self._watchers.add(key[0])
            ties.held()._tenure.run_timer(self._watch_for_abandonment(self.activity()))

    def _watch_for_abandonment(self, seen: object) -> Iterator[float]:
        """Give up the kept holds once the transaction is dropped or idle. The engine sleeps for each yielded time."""
        idle_s = 0
        while self._tied:
            yield 1
            earlier, seen = seen, self.activity()
            kept = [ties for ties in tuple(self._tied) if ties.keeping and ties.writers.get(self)]
            if seen is None:  # the library has rolled it back
                self.end(is_committed=False)
            elif seen is not earlier or self.is_committing:
                idle_s = 0
            elif kept and not any(caller.waits_for for caller in tuple(self.callers)):
                idle_s += 1
            for ties in kept if idle_s >= IDLE_LIMIT_S else ():
                self.cause = f"The hold was given up, because the transaction was idle for {IDLE_LIMIT_S} s."
                logger.warning("giving up %s: its database transaction is open but idle", ties.held()._describe())
                ties.is_undone = True
                self.stop_keeping(ties)

    def stop_keeping(self, *holds: Ties) -> None:
        """Let ``holds``, or all tied holds, end before this transaction does. It then cannot commit."""
        for ties in holds or tuple(self._tied):
            if self in ties.writers:
                ties.writers[self] = False
                ties.settle_if_free()

    def check(self) -> None:
        """Raise if this transaction must not commit. Otherwise the caller must commit, and call ``end``."""
        self.is_committing = True  # once the check has passed, the idle limit must not free a hold
        try:
            for ties in tuple(self._tied):
                ties.check(self)
        except BaseException:
            self.is_committing = False
            raise

    def end(self, *, is_committed: bool, is_final: bool = True) -> None:
        """Settle the holds that only this transaction still keeps. Raise if one was lost during its final commit."""
        tied, self._tied, self._undo, self._savepoints = self._tied, {}, [], {}
        self._watchers, self.is_committing = set(), False
        with ExitStack() as settlements:  # it goes on with the others if one is interrupted
            settlements.callback(self._kept.clear)  # these two run last, when the releases have been sent
            settlements.callback(_blocking.discard, self)
            for ties in reversed(tied):
                settlements.callback(self._untie, ties, is_committed=is_committed)
            for ties in tied if is_committed and is_final else ():
                ties.check(self, has_committed=True)
        # A job's process may exit right after its commit, and the work would be repeated. An event loop must not block.
        for ties in tied if is_committed and loop_here() is None else ():
            if ties.confirmed is not None and not ties.confirmed.wait_blocking(CONFIRMATION_S):
                break

    def _untie(self, ties: Ties, *, is_committed: bool = False) -> None:
        if ties.writers.pop(self, None) is not None:
            ties.is_undone |= not is_committed
            ties.settle_if_free()


def _keyword(statement: str) -> str:
    found = _KEYWORD.match(statement)
    assert found is not None
    return found[1].upper()


def _last_word(statement: str) -> str:
    return _COMMENT.sub(" ", statement).split()[-1]
