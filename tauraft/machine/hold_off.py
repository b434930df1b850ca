"""Keeps a restored or recovered cluster from granting holds while a client of the old cluster may rely on its own.

The *hold-off* lasts as long as one system timer exists. Until that timer fires, a command that takes a hold, such as a
lock, is rolled back and *deferred*. Its caller waits as it would for a lock that is taken, so timeouts, withdrawals and
retries work as usual. Each deferred command has a timer of its own, which runs it after the hold-off. Those timers fire
in the order of the commands' arrival.

Plugins need no code for this. SAFETY 55 has the argument and the limits, and ``node.new_cluster`` begins the hold-off.
"""

from __future__ import annotations

from functools import partial
from typing import Any, Final

from tauraft import errors
from tauraft.fsm import FSM, Message
from tauraft.fsm.holds import IssuesTokens
from tauraft.limits import SECOND_NS
from tauraft.machine.runner import Raised, Result
from tauraft.machine.session_runner import SessionRunner, wait_timer_key
from tauraft.machine.sessions import OpenTicket, Outcome
from tauraft.names import SYSTEM
from tauraft.protocol import AnswerKind
from tauraft.protocol.system import Deferred, RunDeferred, Tick

# The longest default TTL of a session, which is that of a detached session. A backup does not show the sessions that
# were opened after it, so the hold-off lasts this long even if the backup has no sessions.
MIN_DEFAULT_NS: Final = 15 * SECOND_NS
HOLD_OFF: Final = (SYSTEM, "hold-off")  # the owner and the key of the timer that ends the hold-off
# These plugins register a session, which is not a hold, although their ``@session_ended`` handlers remove it. The console
# has no holds, and each cron run has a fencing token.
ONLY_REGISTER_SESSIONS: Final = frozenset({"tauraft.console", "tauraft.cron"})


class HoldOffRunner(SessionRunner):
    """The part of ``Machine`` that defers the commands which take holds."""

    @property
    def hold_off_ends_ns(self) -> int | None:
        """The cluster time at which the hold-off ends, or None if the cluster grants holds."""
        place = self.system.timer_places.get(HOLD_OFF)
        return None if place is None else place.deadline_ns

    def needed_hold_off_ns(self) -> int:
        """Return the default hold-off for a new cluster that begins from this state, before its sessions are ended."""
        left_ns = (self.hold_off_ends_ns or 0) - self.now_ns
        return max(MIN_DEFAULT_NS, left_ns, *(session.ttl_ns for session in self.sessions))

    def hold_off(self, duration_ns: int) -> None:
        """Grant no hold for ``duration_ns``, in place of any earlier hold-off. The state must have no sessions."""
        self._in_own_scope(partial(self.timers.cancel, *HOLD_OFF))
        if duration_ns:
            ends_ns, payload = self.now_ns + duration_ns, self.registry.encode(Tick())
            self._in_own_scope(partial(self.timers.schedule, *HOLD_OFF, ends_ns, payload, False))

    def _execute_or_defer(self, message: Message[Any], payload: bytes, session_id: int, sequence: int) -> Result:
        """Execute a session's command, or defer it if it takes a hold during the hold-off.

        If the command is deferred, the result says that it waits, and its data is the payload for the command's ticket.
        """
        if HOLD_OFF not in self.system.timer_places.rows:
            return self._execute(message, session_id, sequence)
        return self._execute(message, session_id, sequence, partial(self._run_or_defer, payload))

    def _run_or_defer(self, payload: bytes, message: Message[Any], session_id: int, sequence: int) -> Result:
        first, journal_start, mark = self.revision + 1, len(self.tables.journal), self._begin()
        result = self._run_command(message, session_id, sequence)
        revision = self._context.revision
        written = {table.owner for table in self.tables.journal[journal_start::3]}
        fsms = [fsm for name, fsm in self._fsms.items() if name in written]
        if result[0] is None:
            must_wait = any(map(_has_holds, fsms))
        else:
            must_wait = self._has_issued_token(first) or self._may_hold(fsms, session_id)
        if not must_wait:
            self._context.revision = revision  # the dry run in ``_may_hold`` has used the context
            self.tables.commit()
            return result
        self._undo(mark)
        self.revision = self._context.revision = first
        self.tables.writer = SYSTEM
        run = self.registry.encode(RunDeferred(session_id, sequence))
        ends_ns = self.system.timer_places[HOLD_OFF].deadline_ns
        self.timers.schedule(SYSTEM, _timer_key(session_id, sequence), ends_ns, run, False)
        return None, self.registry.encode(Deferred(payload)), True

    def _has_issued_token(self, first: int) -> bool:
        """Return whether the running command, which began at revision ``first``, has issued a valid fencing token."""
        return any(map(self.is_held, range(first, self.revision + 1)))

    def _may_hold(self, fsms: list[FSM], session_id: int) -> bool:
        """Return whether ending the session would make one of ``fsms`` release something, or fail."""
        asked = [fsm for fsm in fsms if fsm.fsm_name not in ONLY_REGISTER_SESSIONS]
        found = self._attempt(self._would_release, asked, session_id)
        if isinstance(found, Raised):
            found.release()
            return True
        self.tables.rollback()
        return found

    def _run_deferred(self, command: RunDeferred) -> None:
        """Run a deferred command as if it had just arrived, except that its timeout keeps running."""
        session, sequence = self.sessions.to_change(command.session), command.sequence
        if session is None or not session.is_usable(self.now_ns):
            return  # the session is ending, which withdraws the command
        ticket = session.end_wait(sequence)
        if ticket is None:
            return  # a faulty plugin has answered a ticket that it never got
        deferred = self.registry.decode(ticket.payload)
        assert isinstance(deferred, Deferred)
        if sequence in session.acknowledged:  # the client has given up, so the command must not run (SAFETY 5)
            self._outcomes.append(Outcome(session.id, sequence, AnswerKind.WITHDRAWN, b""))
            self._cancel_timeout(session.id, sequence)
            return
        try:
            message = self._decode_part(deferred.command)
        except errors.TauraftError as error:  # the plugin was suspended, upgraded or retired meanwhile
            self._store(session, sequence, AnswerKind.ERROR, errors.encode(error), ticket.hash, None)
            self._cancel_timeout(session.id, sequence)
            return
        kind, data, may_withdraw = self._execute_or_defer(message, deferred.command, session.id, sequence)
        revision = self._context.revision
        if kind is None:
            session.wait(sequence, OpenTicket(data or deferred.command, ticket.hash, revision))
        else:
            undo = deferred.command if may_withdraw else None
            self._store(session, sequence, kind, data, ticket.hash, undo, message.fsm, revision)
            self._cancel_timeout(session.id, sequence)
        self._deliver_effects()

    def _cancel_timeout(self, session_id: int, sequence: int) -> None:
        self._in_own_scope(partial(self.timers.cancel, SYSTEM, wait_timer_key(session_id, sequence)))

    def _withdraw_deferred(self, session_id: int, sequence: int) -> None:
        """Forget a deferred command. Its plugin is not notified, because the command has left no trace there."""
        self._in_own_scope(partial(self.timers.cancel, SYSTEM, _timer_key(session_id, sequence)))


def _has_holds(fsm: FSM) -> bool:
    return isinstance(fsm, IssuesTokens) or bool(fsm.session_ended_handlers())


def _timer_key(session_id: int, sequence: int) -> str:
    return f"deferred/{session_id}/{sequence}"
