"""Applies the commands that open, renew, revoke and end client sessions.

When a session ends, its waiting commands are withdrawn, and the plugins are notified to release what it held.

An operator cannot end a session at once (SAFETY 71). Its client relies on its locks until its own deadline, and may be
unreachable. The session is therefore only *revoked*: it keeps what it holds, but can no longer be renewed, run commands
or wait. It ends through its ordinary expiry timer, or earlier if its own client closes it.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final

from tauraft.fsm.codecs.codec import INT_MAX, names_of
from tauraft.fsm.tables import Change
from tauraft.limits import MAX_SESSIONS, REST_NS
from tauraft.protocol.operators import RevokeSession, SessionInfo
from tauraft.protocol.system import EndRest, ExpireSession, KeepAlive, Open, Rest
from tauraft.server.state_machine import levels
from tauraft.server.state_machine.change_log import RevisionChanges
from tauraft.server.state_machine.notifications import Notifications
from tauraft.server.state_machine.runner import Runner
from tauraft.server.state_machine.sessions.answers import Answers
from tauraft.server.state_machine.sessions.roll_calls import RollCalls
from tauraft.server.state_machine.sessions.store import Session, SessionEvent
from tauraft.server.state_machine.sessions.withdrawals import Withdrawals
from tauraft.server.state_machine.tables import MissedCall
from tauraft.server.state_machine.timers import SESSION_TIMER, wait_timer_key
from tauraft.server.state_machine.unknown import Unknown
from tauraft.util.names import SYSTEM

# A session with more waiting commands than this is ended in batches. One batch takes about 5 ms, and the next batch
# follows 10 ms later.
MAX_WAITS_ENDED: Final = 25
BETWEEN_WAITS_NS: Final = 10_000_000


class SessionRunner:
    """Manages the lifetime of sessions, and collects the session events of the current entry."""

    def __init__(
        self, runner: Runner, answers: Answers, notifications: Notifications, withdrawals: Withdrawals
    ) -> None:
        self._runner = runner
        self._state = runner.state
        self._answers = answers
        self._notifications = notifications
        self._withdrawals = withdrawals
        self._registry = runner.registry
        self._tables = runner.state.tables
        self._sessions = runner.state.sessions
        self._timers = runner.state.timers
        self.events: list[SessionEvent] = []
        self.roll_calls = RollCalls(runner, notifications)

    def open(self, command: Open) -> None:
        session = self._sessions.opened_by(command.nonce)
        if session is None:
            # A peer or host may open a session only if it has fewer sessions than remain free. Others can therefore
            # always open one.
            if self._sessions.of_place(command.peer_id, command.host) >= MAX_SESSIONS - len(self._sessions):
                self.events.append(SessionEvent("refused", 0, command.nonce))
                return
            self._state.revision += 1
            session = Session(
                self._state.revision, command.nonce, command.secret_hash, command.ttl_ns,
                min(self._state.now_ns + command.ttl_ns, INT_MAX),
                command.peer_id, command.host, command.pid, command.label, command.presence,
                command.rank,
            )  # fmt: skip
            self._sessions.add(session)
            self._watch_expiry(session)
        self.events.append(SessionEvent("opened", session.id, command.nonce))

    def keep_all_alive(self, command: KeepAlive) -> None:
        first = len(self.events)
        for session_id, serial in command.sessions:
            self.keep_alive(session_id, serial)
        if self._state.level >= levels.CALLS_ROLL:
            self.roll_calls.hear([event.session for event in self.events[first:] if event.kind == "renewed"])

    def end_entry(self) -> None:
        """Add the event that asks for a roll call, if the entry needs one."""
        if self.roll_calls.is_due():
            self.events.append(SessionEvent("roll-call", 0))

    def keep_alive(self, session_id: int, serial: int, rests_at: str | None = None) -> None:
        """Renew a session.

        If ``rests_at`` names a member, the session starts *resting*: that member answers its further keepalives without
        writing them to the log.
        """
        session = self._sessions.to_change(session_id)
        if session is None:
            self.events.append(SessionEvent("ended", session_id))
            return
        if session.expires_ns <= self._state.now_ns:
            # The session's deadline has passed, although its expiry timer is still queued behind other timers
            # (SAFETY 16). A plain entry leaves the session to that timer (SAFETY 114).
            if not self._runner.monitor.is_in_plain_entry:
                self.end(session_id)
            return
        if session.is_revoked:
            self.events.append(SessionEvent("revoked", session_id))
            return
        if session.rest is None or serial > session.rest[1]:
            session.rest = None if rests_at is None else (rests_at, serial)
            self.expire_in(session, session.ttl_ns if rests_at is None else session.ttl_ns + REST_NS)
        # A delayed keepalive must not end a rest that began after it was sent.
        elif not session.is_resting(self._state.now_ns):
            self.expire_in(session, session.ttl_ns)
        self.events.append(SessionEvent("renewed", session_id, serial=serial))

    def rest(self, command: Rest) -> None:
        for session_id, serial, revision in command.sessions:
            self.keep_alive(session_id, serial, command.peer_id if revision == self._state.revision else None)

    def end_rest(self, command: EndRest) -> None:
        for session_id, serial, silent_ns in command.sessions:
            session = self._sessions.to_change(session_id)
            if (
                session is not None
                and session.rest
                and session.rest[1] == serial
                and session.is_resting(self._state.now_ns)
            ):
                self.expire_in(session, session.ttl_ns - min(max(0, silent_ns), session.ttl_ns))
                self.events.append(SessionEvent("rest-ended", session_id))

    def expire_in(self, session: Session, duration_ns: int) -> None:
        """Make the session expire ``duration_ns`` from now.

        This normally changes only ``session.expires_ns``. The expiry timer still fires at the old time, sees the new
        deadline, and reschedules itself.

        The timer is moved at once only if the session starts or stops *resting*, the state in which its keepalives
        bypass the log (docs/internals/idle.md).
        """
        was_resting = session.is_resting(self._state.now_ns)
        session.expires_ns = min(self._state.now_ns + duration_ns, INT_MAX)
        if was_resting or duration_ns > session.ttl_ns:
            self._watch_expiry(session)

    def check_expiry(self, session_id: int) -> None:
        """Handle a session's expiry timer, which also fires if the session has been renewed or revoked."""
        session = self._sessions.get(session_id)
        if session is not None and session.expires_ns <= self._state.now_ns:
            self.end(session.id)
        elif session is not None and session.is_revoked:
            self._sessions.to_change(session.id)
            self._end_waits_of_revoked(session)
        elif session is not None:
            self._watch_expiry(session)

    def _watch_expiry(self, session: Session, at_ns: int | None = None) -> None:
        payload = self._registry.encode(ExpireSession(session.id))
        at_ns = session.expires_ns if at_ns is None else at_ns
        key = f"{SESSION_TIMER}{session.id}"
        self._runner.in_own_scope(lambda: self._timers.schedule(SYSTEM, key, at_ns, payload))

    def _go_on_later(self, session: Session) -> None:
        """Mark the session as expired, and set a timer that continues the session's cleanup in a later log entry.

        A session may have too much to clean up in one entry without stalling the replica.
        """
        session.expires_ns = min(session.expires_ns, self._state.now_ns)
        self._watch_expiry(session, self._state.now_ns + BETWEEN_WAITS_NS)

    def _end_some_waits(self, session: Session) -> None:
        """Withdraw the newest ``MAX_WAITS_ENDED`` waiting commands of an ending session, and mark it as expired.

        Later entries withdraw the rest, so that heartbeats can be sent in between.
        """
        self._state.revision += 1
        # Withdraw the newest wait first. Withdrawing an older wait could grant something to a newer wait that is about
        # to be withdrawn.
        for sequence in sorted(session.tickets, reverse=True)[:MAX_WAITS_ENDED]:
            ticket = session.end_wait(sequence)
            if ticket is None:
                continue  # this command was answered when another one was withdrawn
            self._withdrawals.cancel_timeout(session.id, sequence)
            self._withdrawals.undo_grant(session.id, sequence, ticket.payload, ticket.revision, has_ended=True)
        self._go_on_later(session)

    def _undo_some_grants(self, session: Session, unlearned: Sequence[tuple[int, bytes, int]]) -> None:
        """Undo one batch of the grants, such as locks, that were made to a session that is now ending.

        ``unlearned`` lists grants that the client never acknowledged. A timer continues the cleanup in a later log
        entry.
        """
        self._state.revision += 1
        for sequence, payload, revision in unlearned:
            session.answer(sequence, replace(session.answers[sequence], undo=None))
            self._withdrawals.undo_grant(session.id, sequence, payload, revision, has_ended=True)
        self._go_on_later(session)

    def end(self, session_id: int) -> None:
        """End a session: withdraw its waiting commands, and release everything that it held, as one atomic change.

        If the session holds too much for one entry, this does one batch and later entries do the rest.
        """
        runner, state = self._runner, self._state
        session = self._sessions.to_change(session_id)
        if session is None:
            self.events.append(SessionEvent("ended", session_id))
            return
        self._answers.fail_attempts(session)
        unlearned = sorted([(s, a.undo, a.revision) for s, a in session.answers.items() if a.undo is not None])
        has_many = state.level >= levels.ENDS_IN_PORTIONS and len(unlearned) > MAX_WAITS_ENDED
        # Withdraw all waits before undoing any grant. Otherwise the released lock could be granted to another wait of
        # the same session.
        if len(session.tickets) > MAX_WAITS_ENDED or (has_many and session.tickets):
            self._end_some_waits(session)
            return
        if has_many:
            self._undo_some_grants(session, unlearned[:MAX_WAITS_ENDED])
            return
        state.revision += 1
        first, changed_before = state.revision, len(runner.changes)
        pending: dict[str, list[tuple[int, bytes, int]]] = {}
        waits = sorted([(s, t.payload, t.revision) for s, t in session.tickets.items()], reverse=True)
        for wait in waits + unlearned:
            pending.setdefault(names_of(wait[1])[0], []).append(wait)
        wait_timers = [wait_timer_key(session_id, sequence) for sequence in session.tickets]
        self._sessions.remove(session_id)
        runner.in_own_scope(
            lambda: [self._timers.cancel(SYSTEM, key) for key in [f"{SESSION_TIMER}{session_id}", *wait_timers]]
        )
        for attempt in pending.get(SYSTEM, ()):  # only a gateway's session has these
            self._withdrawals.undo_grant(session_id, *attempt, has_ended=True)
        has_more = False
        for name in sorted(state.fsms, key=lambda name: (state.fsms[name].teardown, name)):
            fsm = state.fsms[name]
            if runner.why_suspended(name) is not None:
                for sequence, payload, revision in pending.get(name, ()):
                    self._notifications.note_missed(MissedCall(name, session_id, sequence, payload, revision))
                call = MissedCall(name, session_id)
                if (fsm.session_ended_handlers() or isinstance(fsm, Unknown)) and not (
                    _is_ending(session) and self._notifications.has_missed(call)
                ):
                    self._notifications.note_missed(call)
                continue
            for sequence, payload, revision in pending.get(name, ()):
                self._withdrawals.undo_grant(session_id, sequence, payload, revision, has_ended=True)
            has_more |= self._notifications.tell_ended(state.fsms[name], session_id)  # it may have woken
        self._join_changes(changed_before, first)
        if has_more:
            self._end_rest_later(session)
        else:
            self.events.append(SessionEvent("ended", session_id))

    def _end_rest_later(self, session: Session) -> None:
        """Discard the waiting commands and stored answers of a session that is ending.

        The session itself is kept until the plugins have released its locks and other resources, in later log entries.
        """
        for sequence in list(session.tickets):
            session.end_wait(sequence)
        session.acknowledge(INT_MAX)
        self._sessions.add(session)
        self._go_on_later(session)

    def _join_changes(self, start: int, first: int) -> None:
        """Merge the changes of several transactions, so that watchers see the end of a session as one revision."""
        runner, state = self._runner, self._state
        scopes = runner.changes[start:]
        if len(scopes) < 2:
            return
        joined: dict[tuple[str, Any], tuple[Any, Any]] = {}
        for scope in scopes:
            for name, key, old, new in scope.changes:
                before = joined.get((name, key))
                joined[name, key] = (old if before is None else before[0], new)
        changes: list[Change] = [
            (name, key, old, new)
            for (name, key), (old, new) in joined.items()
            if self._tables.is_change(self._tables[name], old, new)
        ]
        runner.changes[start:] = [RevisionChanges(state.revision, state.now_ns, state.present_ns, changes, None, first)]

    def revoke(self, command: RevokeSession) -> SessionInfo | None:
        """Revoke a session. This cannot be rolled back, so it must not run inside a transaction."""
        session = self._sessions.to_change(command.session)
        if session is None:
            return None
        if session.is_usable(self._state.now_ns):
            if session.rest is not None:
                # A resting session's deadline is minutes away, and its client may have had a keepalive confirmed just
                # now without a log entry. Exactly one TTL must remain, as after one of its commands (SAFETY 48).
                self.expire_in(session, session.ttl_ns)
                session.rest = None
            session.is_revoked = True
            self.events.append(SessionEvent("revoked", session.id))
            self._end_waits_of_revoked(session)
        return session.info(self._state.now_ns)

    def _end_waits_of_revoked(self, session: Session) -> None:
        """Withdraw a batch of a revoked session's waiting commands, and set its timer for the next batch or its end."""
        self._answers.fail_attempts(session)
        self._state.revision += 1
        # The newest goes first, because withdrawing an older wait could grant something to a newer one.
        for sequence in sorted(session.tickets, reverse=True)[:MAX_WAITS_ENDED]:
            ticket = session.end_wait(sequence)
            if ticket is not None:
                self._withdrawals.cancel_timeout(session.id, sequence)
                self._withdrawals.undo_grant(session.id, sequence, ticket.payload, ticket.revision, has_ended=True)
        next_batch_ns = self._state.now_ns + BETWEEN_WAITS_NS if session.tickets else session.expires_ns
        self._watch_expiry(session, min(next_batch_ns, session.expires_ns))


def _is_ending(session: Session) -> bool:
    """Return whether the session is being ended in batches, and plugins have already released part of what it held."""
    return session.acknowledged.floor == INT_MAX
