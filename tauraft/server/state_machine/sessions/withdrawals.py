"""Withdraws a command whose caller has timed out, cancelled or gone (SAFETY 4 and 51).

The command may be waiting in its plugin, may have been granted something, may be postponed, or may be a gateway's attempt
on behalf of a caller. This module decides what has to be undone, and ``notifications`` calls the plugin.
"""

from __future__ import annotations

from functools import partial

from tauraft import errors
from tauraft.fsm.codecs.codec import INT_MAX, names_of
from tauraft.protocol import TRY_NS, AnswerKind
from tauraft.protocol.delegation import Attempt
from tauraft.protocol.system import Deferred, Withdraw
from tauraft.server.state_machine.notifications import Notifications
from tauraft.server.state_machine.postponed import PostponedWork
from tauraft.server.state_machine.runner import Runner
from tauraft.server.state_machine.sessions.answers import Answers, session_lost
from tauraft.server.state_machine.sessions.places import Place
from tauraft.server.state_machine.sessions.store import Outcome, Session
from tauraft.server.state_machine.timers import wait_timer_key
from tauraft.util.names import SYSTEM


class Withdrawals:
    """Ends waits, and undoes the grants that no caller will receive."""

    def __init__(
        self, runner: Runner, answers: Answers, notifications: Notifications, postponed: PostponedWork
    ) -> None:
        self._runner = runner
        self._state = runner.state
        self._answers = answers
        self._notifications = notifications
        self._postponed = postponed
        self._registry = runner.registry
        self._sessions = runner.state.sessions
        self._timers = runner.state.timers

    def withdraw_after(self, session_id: int, sequence: int, wait_ns: int) -> None:
        """Arrange for a waiting command to be withdrawn after ``wait_ns``.

        The value ``TRY_NS`` withdraws it at once, and 0 means that there is no time limit.
        """
        withdraw = Withdraw(session_id, sequence, 0, True)
        if wait_ns == TRY_NS:
            self._answers.deliver_effects()
            self.withdraw(withdraw)
        elif wait_ns:
            key, at_ns = wait_timer_key(session_id, sequence), min(self._state.now_ns + wait_ns, INT_MAX)
            self._runner.in_own_scope(
                lambda: self._timers.schedule(SYSTEM, key, at_ns, self._registry.encode(withdraw))
            )

    def cancel_timeout(self, session_id: int, sequence: int) -> None:
        self._runner.in_own_scope(partial(self._timers.cancel, SYSTEM, wait_timer_key(session_id, sequence)))

    def withdraw(self, command: Withdraw) -> None:
        session = self._sessions.to_change(command.session)
        if session is None or session.expires_ns <= self._state.now_ns:
            lost = errors.encode(session_lost())
            self._answers.outcomes.append(Outcome(command.session, command.sequence, AnswerKind.ERROR, lost))
            return
        session.acknowledge(command.acked_below)
        sequence = command.sequence
        if sequence in session.acknowledged:
            return
        ticket = session.end_wait(sequence)
        stored = session.answers.get(sequence)
        if ticket is None and command.only_waiting:
            return
        self._state.revision += 1
        if ticket is not None:
            self.cancel_timeout(session.id, sequence)
            self.undo_grant(session.id, sequence, ticket.payload, ticket.revision)
        elif stored is not None:
            if stored.undo is None:
                # There is nothing to undo: the answer is an error, cannot be withdrawn, or has already been withdrawn.
                kind = AnswerKind.STANDS if stored.kind is AnswerKind.VALUE else stored.kind
                self._answers.outcomes.append(Outcome(session.id, sequence, kind, stored.data))
                return
            self.undo_grant(session.id, sequence, stored.undo, stored.revision)
        hash_ = ticket.hash if ticket is not None else stored.hash if stored is not None else b""
        self._answers.store(session, sequence, AnswerKind.WITHDRAWN, b"", hash_, None)

    def undo_grant(
        self, session_id: int, sequence: int, payload: bytes, revision: int, *, has_ended: bool = False
    ) -> None:
        """Undo the wait or the grant of a command. ``payload`` comes from its ticket or its stored answer."""
        if names_of(payload)[0] != SYSTEM:
            self._notifications.tell_withdrawn(session_id, sequence, payload, revision, has_ended=has_ended)
            return
        attempt = self._registry.decode(payload)
        if isinstance(attempt, Deferred):
            self._postponed.withdraw(session_id, sequence)
            return
        assert isinstance(attempt, Attempt)
        session = self._sessions.to_change(attempt.session)
        if session is None or session.expires_ns <= self._state.now_ns:
            return  # the session is ending, which releases everything that it holds
        if not attempt.granted:
            self._leave_wait(session, attempt.sequence, (session_id, sequence))
        elif not has_ended:  # a gateway that died may already have told its caller of the grant (SAFETY 51)
            self._undo_sole_grant(session, attempt, (session_id, sequence))

    def _leave_wait(self, session: Session, own_sequence: int, leaving: tuple[int, int]) -> None:
        """Stop one attempt (the first try or a retry) from waiting for the answer to a request.

        If no other attempt is waiting, the request itself is cancelled.
        """
        assert session.shared_waits is not None
        wait = session.shared_waits.get(own_sequence)
        if wait is None:
            return  # the request was answered while the gateway's session was ending
        wait.attempts.remove(leaving)
        if not wait.attempts:
            del session.shared_waits[own_sequence]
            self.withdraw(Withdraw(session.id, own_sequence, 0, True))
            self._state.lines.keep(session, wait.place, self._state.now_ns)

    def _undo_sole_grant(self, session: Session, attempt: Attempt, leaving: tuple[int, int]) -> None:
        """Undo a grant, such as a lock, whose caller has disconnected (SAFETY 51).

        The grant is kept if a retry of the request may have delivered it to the caller.
        """
        if attempt.request:
            record = self._state.requests.get(attempt.request, self._state.now_ns)
            if record is None or record.sole_attempt != leaving:
                return
            self._state.requests.remove(attempt.request)
        self._notifications.tell_withdrawn(attempt.session, attempt.sequence, attempt.granted, attempt.revision)
        self._state.lines.keep(
            session, Place(attempt.line, attempt.revision) if attempt.line else None, self._state.now_ns
        )
