"""Stores the answers to commands where a retry finds them (SAFETY 5), and collects them for delivery.

An answer is stored in the session that sent the command. If that is a detached session, the answer is stored under its
request id instead, and goes to each gateway that waits for it (``delegation_runner``). Every answer is added to the
checksums that replicas compare.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from typing import Final, TypeAlias

from tauraft import errors
from tauraft.errors import InvalidCommand, Refused, SessionLost
from tauraft.fsm.codecs.codec import names_of
from tauraft.fsm.wording import worded
from tauraft.limits import MAX_ATTEMPTS, MAX_SESSION_BYTES
from tauraft.protocol import AnswerKind
from tauraft.protocol.delegation import SESSION_GONE, WAIT_TIMED_OUT, Attempt
from tauraft.protocol.system import Deferred
from tauraft.server.state_machine import levels
from tauraft.server.state_machine.divergence import Checkpoints
from tauraft.server.state_machine.runner import Runner
from tauraft.server.state_machine.sessions import stored_errors
from tauraft.server.state_machine.sessions.store import OpenTicket, Outcome, Session, StoredAnswer, StoredState
from tauraft.server.state_machine.timers import deferred_timer_key, wait_timer_key
from tauraft.util.names import SYSTEM

EncodedAnswer: TypeAlias = tuple[AnswerKind, bytes]
_DEFERRED: Final = (Deferred.fsm, Deferred.tag)
_VALUE: Final = AnswerKind.VALUE  # reading an enum's member costs as much as a call


class Answers:
    """Owns the outcomes of the current entry and the checksums, and stores answers by session and by request id."""

    def __init__(self, runner: Runner) -> None:
        self._runner = runner
        self._state = runner.state
        self._registry = runner.registry
        self._sessions = runner.state.sessions
        self._timers = runner.state.timers
        self.checkpoints = Checkpoints()
        self.outcomes: list[Outcome] = []

    def stored(self, session_id: int, sequence: int) -> Outcome | StoredState:
        session = self._sessions.get(session_id)
        if session is None or session.is_revoked:
            raise session_lost()
        answer = session.answers.get(sequence)
        if answer is not None:
            return Outcome(session_id, sequence, answer.kind, answer.data)
        if sequence in session.tickets:
            if names_of(session.tickets[sequence].payload) != _DEFERRED:
                return StoredState.WAITING
            system = self._state.system
            is_held_off = (SYSTEM, deferred_timer_key(session_id, sequence)) in system.timer_places
            is_busy = self._state.paused or any(cutoff.is_burst for cutoff in system.passes.rows.values())
            return StoredState.POSTPONED if is_busy and not is_held_off else StoredState.DEFERRED
        return StoredState.ACKNOWLEDGED if sequence in session.acknowledged else StoredState.UNKNOWN

    def has_run(self, session: Session, sequence: int) -> bool:
        """Return whether a command has a stored answer, or waits in its plugin."""
        return sequence in session.answers or self.stored(session.id, sequence) is StoredState.WAITING

    def has_grants(self, session_id: int, below: int, kept: Collection[int]) -> bool:
        """Return whether a client's acknowledgement covers a grant, such as a lock, that could still be undone.

        When a session ends, the grants that its client has not acknowledged are undone, because the client may never
        have received them.

        The acknowledgement covers the answers with sequence numbers less than ``below``, except those in ``kept``.
        """
        session, unfinished = self._sessions.get(session_id), frozenset(kept)
        return session is not None and any(
            answer.undo is not None and sequence < below and sequence not in unfinished
            for sequence, answer in session.answers.items()
        )

    def store(
        self,
        session: Session,
        sequence: int,
        kind: AnswerKind,
        data: bytes,
        hash_: bytes,
        undo: bytes | None,
        fsm: str = SYSTEM,
        ticket_revision: int = 0,
    ) -> None:
        """Store a command's answer in its session, and queue it for delivery to the client.

        ``fsm`` names the plugin that produced the answer.

        A grant, such as a lock, may have to be undone if the caller cancels before it gets the answer, even if the
        command never had to wait. For a grant, pass the original encoded command as ``undo``, and the revision at which
        it first ran as ``ticket_revision``. The plugin's ``@withdraws`` handler needs both.
        """
        revision = (
            ticket_revision if undo is not None and self._state.level >= levels.KEEPS_TICKETS else self._state.revision
        )
        answer = StoredAnswer(kind, data, hash_, revision, undo)
        if kind is _VALUE and session.shared_waits is None:  # the rules for errors and gateways do not apply
            self.checkpoints.answered(fsm, data)
            self.outcomes.append(Outcome(session.id, sequence, kind, data))
            session.answer(sequence, answer)
            return
        self.add_to_checksum(fsm, kind, data)
        if session.shared_waits is None:
            self._answer_in(session, sequence, answer)
        else:
            self._hand_over(session, sequence, answer)

    def add_to_checksum(self, fsm: str, kind: AnswerKind, data: bytes) -> None:
        if kind is AnswerKind.ERROR:
            data = stored_errors.compared_part(data, self._state.level)
        self.checkpoints.answered(fsm, data)

    def _answer_in(self, session: Session, sequence: int, answer: StoredAnswer) -> None:
        """Queue an answer for delivery, and keep it in the session for a retry."""
        self.outcomes.append(Outcome(session.id, sequence, answer.kind, answer.data))
        is_uncounted = answer.kind is AnswerKind.ERROR and self._state.level >= levels.IGNORES_ERROR_TEXTS
        if is_uncounted and session.kept_bytes + len(answer.data) > MAX_SESSION_BYTES:
            answer = replace(answer, data=stored_errors.shortened(answer.data))
        session.answer(sequence, answer)

    def counted_bytes(self, session: Session) -> int:
        """Return how much of ``MAX_SESSION_BYTES`` the session has used."""
        return session.kept_bytes - (session.uncounted_bytes if self._state.level >= levels.IGNORES_ERROR_TEXTS else 0)

    def deliver_effects(self) -> None:
        """Deliver the answers that handlers have just given to waiting commands (SAFETY 3).

        Each answer is stored in the session that sent the command, and reported to the replica.
        """
        runner = self._runner
        while runner.effects:
            ticket, answered, kind, data = runner.effects.pop(0)
            session = self._sessions.to_change(ticket.session)
            opened = None if session is None else session.end_wait(ticket.sequence)
            if session is None or opened is None:
                continue  # the same command was answered twice; the first answer counts
            message = answered if runner.why_inactive(opened.payload, answered) is None else None
            runner.in_own_scope(
                lambda at=ticket: self._timers.cancel(SYSTEM, wait_timer_key(at.session, at.sequence))  # type: ignore[misc]
            )
            undo = message is not None and runner.withdraw_handler(message) is not None
            owner = SYSTEM if message is None else message.fsm
            payload = opened.payload if undo else None
            self.store(session, ticket.sequence, kind, data, opened.hash, payload, owner, opened.revision)

    def end_waits(self, fsm: str, tags: Collection[str], why: str) -> None:
        """Fail the waiting commands that a plugin can no longer handle, because the plugin was upgraded or retired.

        ``fsm`` is the plugin's name. ``tags`` lists the command types that it still handles, and commands of those
        types keep waiting.
        """
        for session in list(self._sessions):
            for sequence, ticket in sorted(session.tickets.items()):
                name, tag = names_of(ticket.payload)
                if name == fsm and tag not in tags:
                    self._sessions.to_change(session.id)
                    session.end_wait(sequence)
                    gone = InvalidCommand(worded(t"the waiting command {name}/{tag} was cancelled, because {why}"))
                    self.store(session, sequence, AnswerKind.ERROR, errors.encode(gone), ticket.hash, None)

    # The attempts that wait for a command of a detached session.

    def join(self, session: Session, own_sequence: int, gateway: Session, sequence: int, hash_: bytes) -> None:
        """Attach a retry to the original command, so that the retry receives that command's answer.

        The original command has not been answered yet. It has the number ``own_sequence`` in ``session``.
        """
        assert session.shared_waits is not None
        attempts = session.shared_waits[own_sequence].attempts
        if len(attempts) >= MAX_ATTEMPTS:
            displaced = errors.Unavailable(
                f"{MAX_ATTEMPTS} later retries of this request are waiting, and one of them gets the answer",
                outcome="unknown",
            )
            self._answer_attempt(attempts.pop(0), (AnswerKind.ERROR, errors.encode(displaced)))
        attempts.append((gateway.id, sequence))
        attempt = Attempt(session.id, own_sequence, b"", 0, b"")
        gateway.wait(sequence, OpenTicket(self._registry.encode(attempt), hash_, 0))

    def _hand_over(self, session: Session, sequence: int, stored: StoredAnswer) -> None:
        """Deliver the answer to a command that a gateway, such as an HTTP server, sent on behalf of a caller.

        ``session`` is the caller's session. If the caller has retried, several requests may be waiting, and each of
        them gets the answer.
        """
        state = self._state
        assert session.shared_waits is not None
        wait = session.shared_waits.pop(sequence, None)
        if wait is None:
            return  # all attempts of this command were withdrawn, or the session is ending
        answer = stored.kind, stored.data
        if stored.kind is AnswerKind.WITHDRAWN:
            timed_out = Refused(WAIT_TIMED_OUT, "the wait timed out and was withdrawn; nothing is held")
            answer = AnswerKind.ERROR, errors.encode(timed_out)
            state.lines.keep(session, wait.place, state.now_ns)
        undo = sole_attempt = None
        if stored.undo is not None and len(wait.attempts) == 1:
            key = b"" if wait.request is None else wait.request.key
            line = b"" if wait.place is None else wait.place.line
            undo = self._registry.encode(Attempt(session.id, sequence, stored.undo, stored.revision, key, line))
            [sole_attempt] = wait.attempts
        if wait.request is not None:
            state.requests.add(wait.request, state.now_ns, *answer, sole_attempt, state.quota_bytes, state.level)
        for attempt in wait.attempts:
            self._answer_attempt(attempt, answer, undo)

    def fail_attempts(self, session: Session) -> None:
        """Tell the gateways that wait for a detached session's commands that the session is gone."""
        if session.shared_waits:
            waits, session.shared_waits = session.shared_waits, {}
            gone = AnswerKind.ERROR, errors.encode(session_gone())
            for wait in waits.values():
                for attempt in wait.attempts:
                    self._answer_attempt(attempt, gone)

    def _answer_attempt(self, attempt: tuple[int, int], answer: EncodedAnswer, undo: bytes | None = None) -> None:
        gateway = self._sessions.to_change(attempt[0])
        ticket = None if gateway is None else gateway.end_wait(attempt[1])
        if gateway is not None and ticket is not None:
            self.reply(gateway, attempt[1], ticket.hash, answer, undo)

    def reply(
        self, gateway: Session, sequence: int, hash_: bytes, answer: EncodedAnswer, undo: bytes | None = None
    ) -> None:
        """Send ``answer`` to a gateway, such as an HTTP server, by storing it in the gateway's session.

        Replicas compare checksums of their answers. This method does not update those checksums, because an answer is
        counted once, when its command runs, however many retries receive it.
        """
        self._answer_in(gateway, sequence, StoredAnswer(*answer, hash_, self._state.revision, undo))


def session_lost() -> SessionLost:
    """Return the error for a command whose session no longer exists."""
    return SessionLost(
        worded(
            t"the session has expired or was closed. The command may or may not have taken effect, so check the "
            t"current state before you send it again"
        )
    )


def session_gone() -> Refused:
    return Refused(SESSION_GONE, "the session has expired or was closed, or its credential is wrong; open a new one")
