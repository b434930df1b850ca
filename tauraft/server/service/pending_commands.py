"""Tracks the commands and withdrawals that clients have sent to this replica, and sends each its answer.

An unanswered command is *pending*, and is proposed again periodically and whenever a leader is elected. A command may be
applied and still have no answer, for example because it waits for a lock. It is then a *ticket*, which only the log
entry that ends the wait answers. A resent command that has already run is answered from the replicated state.

``command_service`` checks that a command may be sent, and proposes the items that the methods here return.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from tauraft import errors
from tauraft.limits import (
    MAX_PENDING,
    MAX_PENDING_BYTES,
    MAX_UNANSWERED,
    MAX_UNANSWERED_BYTES,
    RENEWAL_RESERVE_BYTES,
    SECOND_NS,
)
from tauraft.protocol import TRY_NS, Answer, AnswerKind, Gone, Submit, Waiting, Withdraw
from tauraft.protocol.order import BACKGROUND_NS
from tauraft.records import dataclass
from tauraft.server.replica import ServedReplica, is_renewal
from tauraft.server.service.connections import ClientConnection, LocalConnection, failure
from tauraft.server.service.fair_limit import FairLimit, too_many
from tauraft.server.state_machine import Item, Outcome, StoredState

SWEEP_NS: Final = SECOND_NS // 10  # how often unanswered submissions are checked
SWEPT_AT_ONCE: Final = 500  # checking this many takes about 2 ms
OVERDUE_AFTER_TRIES: Final = 3  # a command is checked for the third time after 0.7 s
RETRY_NS: Final = 2 * SECOND_NS  # a forwarded command may have been lost

Key = tuple[int, int]  # a session and a sequence number


@dataclass(frozen=True, slots=True)
class Swept:
    """The result of ``PendingCommands.sweep``."""

    items: list[Item]  # the commands to propose again
    is_overdue: bool  # a command has been unanswered for so long that the leader may be unreachable
    has_more: bool  # more commands were due than one sweep checks


class _Pending:
    """A command or withdrawal whose answer a client is waiting for."""

    __slots__ = ("end", "is_proposed", "item", "kind", "limit", "next_try_ns", "tries")

    def __init__(self, end: ClientConnection, item: Item, is_withdrawal: bool, limit: FairLimit, now: int) -> None:
        self.end = end
        self.item = item
        self.kind = Withdraw if is_withdrawal else Submit
        self.limit = limit  # the quota against which the command counts
        self.is_proposed = False
        self.tries = 0
        self.next_try_ns = now + SWEEP_NS


class PendingCommands:
    """The unanswered commands of all clients of one replica. Only this class changes ``pending`` and ``tickets``.

    The owner calls ``sweep`` regularly while commands are pending. ``sweep_soon`` asks it to schedule such a call.
    """

    def __init__(self, replica: ServedReplica, clock: Callable[[], int], sweep_soon: Callable[[], object]) -> None:
        self.pending: dict[Key, _Pending] = {}
        self.tickets: dict[Key, _Pending] = {}
        self.on_outdated: Callable[[ClientConnection], object] = lambda end: None  # called after ``PluginOutdated``
        self._replica, self._clock, self._sweep_soon = replica, clock, sweep_soon
        self._keys_of: dict[int, dict[Key, None]] = {}  # by session: its keys in ``pending`` and ``tickets``
        self._limit = FairLimit(MAX_PENDING, MAX_PENDING_BYTES)
        self._renewal_limit = FairLimit(MAX_PENDING, RENEWAL_RESERVE_BYTES)  # a flood of commands must not cost a lock

    def has_too_much(self, end: ClientConnection) -> bool:
        """Return whether a client has more unanswered commands than tauraft's own client ever sends."""
        return self._limit.of(end) > MAX_UNANSWERED or self._limit.bytes_of(end) > MAX_UNANSWERED_BYTES

    def accept(self, end: ClientConnection, key: Key, item: Item, *, is_withdrawal: bool) -> bool:
        """Track a command or its withdrawal, in place of any earlier one with that key.

        Return True if the caller must propose ``item``. Otherwise it was refused, or the log already contains it.
        """
        if key in self.pending or key in self.tickets:
            self._drop(key)
        limit = self._renewal_limit if is_renewal(item) else self._limit
        pending = _Pending(end, item, is_withdrawal, limit, self._clock())
        suspension = self._replica.availability.suspension
        if suspension is not None:
            end.deliver(failure(0, *key, error=suspension.error()))
            return False
        if not limit.try_acquire(end, len(item.payload)):
            end.deliver(failure(0, *key, error=too_many(limit.of(end), "commands")))
            return False
        self.pending[key] = pending
        self._keys_of.setdefault(key[0], {})[key] = None
        if not self._look(key, pending):
            return False
        pending.is_proposed = True
        return True

    def answer(self, index: int, outcomes: Iterable[Outcome]) -> None:
        """Send the outcomes of the log entry at ``index`` to the clients that wait for them."""
        if self._replica.availability.gate.reason:
            self._withhold(outcomes)
            return
        # Hold each answer back until we know whether the next is for the same client, so that they can share a write.
        last: tuple[ClientConnection, Answer] | None = None
        for outcome in outcomes:
            key = (outcome.session, outcome.sequence)
            pending = self.pending.get(key) or self.tickets.get(key)
            if pending is None:
                continue
            if pending.kind is Withdraw and outcome.kind is AnswerKind.VALUE:
                continue  # the grant was applied first; the pending withdrawal will undo it
            self._drop(key)
            if last is not None:
                last[0].deliver(last[1], is_followed=last[0] is pending.end)
            is_own_error = outcome.kind is AnswerKind.ERROR and type(pending.end) is LocalConnection
            data = outcome.data
            if is_own_error:
                data = self._replica.machine.diagnostics.explanations.added_to(outcome.session, outcome.sequence, data)
            last = pending.end, Answer(outcome.session, outcome.sequence, index, outcome.kind, data)
        if last is not None:
            last[0].deliver(last[1])

    def _withhold(self, outcomes: Iterable[Outcome]) -> None:
        """Leave the answers to the first sweep after the gate has opened, because a timer may have granted a hold."""
        for outcome in outcomes:
            key = (outcome.session, outcome.sequence)
            if key in self.tickets:
                self.pending[key] = self.tickets.pop(key)
                self._sweep_soon()

    def not_proposed(self, items: Iterable[Item]) -> None:
        """Record that the replica was too busy to accept ``items``, so that the next sweep proposes them again."""
        for item in items:
            pending = self.pending.get((item.session, item.sequence))
            if pending is not None:
                pending.is_proposed = False

    def refused(self, item: Item, error: errors.Refused) -> None:
        """Report that the replica has refused to propose ``item``, if it is a client's command."""
        key = (item.session, item.sequence)
        pending = self._drop(key)
        if pending is None:
            return
        told: errors.TauraftError = error
        if pending.tries:
            told = errors.Unavailable(
                f"a retry of the command was refused: {error}; the first attempt may still take effect",
                outcome="unknown",
            )
        pending.end.deliver(failure(0, *key, error=told))

    def sweep(self, now: int) -> Swept:
        """Recheck the pending commands that are due.

        Each may have been answered by now, may have begun to wait (for a lock, say), or may have been lost on its way
        to the leader and need proposing again.
        """
        items, is_overdue = [], False
        due = [(key, pending) for key, pending in self.pending.items() if pending.next_try_ns <= now]
        for key, pending in due[:SWEPT_AT_ONCE]:
            # Answering one command can close its connection, which drops that connection's other commands.
            if self.pending.get(key) is not pending or not self._look(key, pending):
                continue
            pending.tries += 1
            is_overdue |= pending.tries >= OVERDUE_AFTER_TRIES
            pending.next_try_ns = now + min(RETRY_NS, SWEEP_NS << min(pending.tries, 8))
            if not pending.is_proposed or pending.tries % 4 == 0:
                pending.is_proposed = True
                items.append(pending.item)
        return Swept(items, is_overdue, len(due) > SWEPT_AT_ONCE)

    def retry_all(self) -> list[Item]:
        """Return the pending commands that do not wait for other code. The caller must propose them again."""
        replica, due = self._replica, []
        for one in self.pending.values():
            if replica.maintenance.releases.awaited_code(one.item.payload, needs_leader=True):
                one.next_try_ns = 0
            elif not replica.maintenance.upgrades.is_awaited_by(one.item.payload):
                due.append(one)
        for pending in due:
            pending.is_proposed = True
            pending.tries += 1
        return [pending.item for pending in due]

    def recheck_all(self) -> None:
        """Make the next sweep check every command against the replicated state, including the tickets."""
        self.pending |= self.tickets
        self.tickets = {}
        for pending in self.pending.values():
            pending.next_try_ns = 0

    def forget(self, end: ClientConnection) -> None:
        """Drop the commands that were sent over a connection that has closed."""
        for session in end.sessions:
            for key in list(self._keys_of.get(session, ())):
                if (self.pending.get(key) or self.tickets[key]).end is end:
                    self._drop(key)

    def drop_session(self, session: int) -> None:
        for key in list(self._keys_of.get(session, ())):
            self._drop(key)

    def _look(self, key: Key, pending: _Pending) -> bool:
        """Answer a command from the applied state if possible. Return True if it still has to be proposed."""
        if self._replica.availability.gate.reason:  # SAFETY 109
            pending.next_try_ns = self._clock() + SWEEP_NS
            self._sweep_soon()
            return False
        try:
            stored = self._replica.intake.stored(*key)
        except errors.SessionLost:
            self._drop(key)
            pending.end.deliver(Gone(key[0]))
            return False
        if stored is StoredState.UNKNOWN:
            if cause := self._replica.maintenance.releases.awaited_code(pending.item.payload, needs_leader=True):
                self._drop(key)  # the client sends it again (SAFETY 118)
                error = errors.PluginOutdated.of(cause, may_have_run=pending.is_proposed or pending.tries > 0)
                pending.end.deliver(failure(0, *key, error=error))
                self.on_outdated(pending.end)
                return False
            if not self._replica.maintenance.upgrades.is_awaited_by(pending.item.payload):
                return True
            # The command waits outside the log, which must not need the plugin's new package yet (SAFETY 94).
            pending.next_try_ns = self._clock() + SWEEP_NS
            self._sweep_soon()
            return False
        if isinstance(stored, Outcome):
            if pending.kind is Withdraw and stored.kind is AnswerKind.VALUE:
                return True
            self._drop(key)
            pending.end.deliver(Answer(*key, self._replica.machine.applied_index, stored.kind, stored.data))
            return False
        if stored is StoredState.DEFERRED:
            # A client that is told of a wait would go on after a background command, and give up a mere try.
            is_untold = pending.item.wait_ns in (BACKGROUND_NS, TRY_NS)
            stored = StoredState.POSTPONED if is_untold else StoredState.WAITING
        if stored is StoredState.WAITING and pending.kind is Submit:
            del self.pending[key]
            self.tickets[key] = pending
            pending.end.deliver(Waiting(*key, self._replica.machine.applied_index))
            return False
        if stored is StoredState.POSTPONED and pending.kind is Submit:
            # Do not report that it waits. The client would assume that it has run, and was found to be blocked.
            pending.next_try_ns = self._clock() + RETRY_NS
            self._sweep_soon()
            return False
        if stored is StoredState.ACKNOWLEDGED:
            self._drop(key)  # its client has acknowledged the answer
            return False
        return True

    def _drop(self, key: Key) -> _Pending | None:
        pending = self.pending.pop(key, None) or self.tickets.pop(key, None)
        if pending is not None:
            pending.limit.release(pending.end, len(pending.item.payload))
            keys = self._keys_of[key[0]]
            del keys[key]
            if not keys:
                del self._keys_of[key[0]]
        return pending
