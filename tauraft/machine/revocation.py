"""Applies an operator's command to end a session (SAFETY 71).

The session's client relies on its locks until its own deadline, and may be unreachable. The session is therefore only
*revoked*: it keeps what it holds, but can no longer be renewed, run commands or wait. It ends through its ordinary
expiry timer, or earlier if its own client closes it.
"""

from __future__ import annotations

from functools import partial

from tauraft.machine.activation import ActivationRunner
from tauraft.machine.session_runner import BETWEEN_WAITS_NS, MAX_WAITS_ENDED, wait_timer_key
from tauraft.machine.sessions import Session, SessionEvent
from tauraft.names import SYSTEM
from tauraft.protocol.operators import RevokeSession, SessionInfo


class RevocationRunner(ActivationRunner):
    """The part of ``Machine`` that revokes sessions."""

    def _revoke(self, command: RevokeSession) -> SessionInfo | None:
        """Revoke a session. This cannot be rolled back, so it must not run inside a transaction."""
        session = self.sessions.to_change(command.session)
        if session is None:
            return None
        if session.is_usable(self.now_ns):
            if session.rest is not None:
                # A resting session's deadline is minutes away, and its client may have had a keepalive confirmed just
                # now without a log entry. Exactly one TTL must remain, as after one of its commands (SAFETY 48).
                self._expire_in(session, session.ttl_ns)
                session.rest = None
            session.is_revoked = True
            self._events.append(SessionEvent("revoked", session.id))
            self._end_waits_of_revoked(session)
        return session.info(self.now_ns)

    def _end_waits_of_revoked(self, session: Session) -> None:
        """Withdraw a batch of a revoked session's waiting commands, and set its timer for the next batch or its end."""
        self.revision += 1
        # The newest goes first, because withdrawing an older wait could grant something to a newer one.
        for sequence in sorted(session.tickets, reverse=True)[:MAX_WAITS_ENDED]:
            ticket = session.end_wait(sequence)
            if ticket is not None:
                self._in_own_scope(partial(self.timers.cancel, SYSTEM, wait_timer_key(session.id, sequence)))
                self._undo_grant(session.id, sequence, ticket.payload, ticket.revision, has_ended=True)
        next_batch_ns = self.now_ns + BETWEEN_WAITS_NS if session.tickets else session.expires_ns
        self._watch_expiry(session, min(next_batch_ns, session.expires_ns))
