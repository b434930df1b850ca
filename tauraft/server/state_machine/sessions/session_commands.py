"""Decides whether a session's command runs, and stores its answer.

A command takes effect at most once (SAFETY 5). A resent command is recognized by its session and sequence number. It is
skipped if the original is still waiting, has a stored answer, or was acknowledged by the client.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from tauraft import errors
from tauraft.errors import InvalidCommand, TooManyOutstanding
from tauraft.fsm import Message
from tauraft.fsm.codecs.payloads import encode_answer
from tauraft.fsm.wording import worded
from tauraft.limits import MAX_OUTSTANDING, MAX_SESSION_BYTES
from tauraft.protocol import AnswerKind, delegation
from tauraft.protocol.operators import RevokeSession
from tauraft.protocol.order import BACKGROUND_NS, FOLLOWS, TOO_EARLY
from tauraft.server.state_machine import levels
from tauraft.server.state_machine.runner import Runner
from tauraft.server.state_machine.scheduler import Scheduler
from tauraft.server.state_machine.sessions.answers import Answers, session_lost
from tauraft.server.state_machine.sessions.delegation_runner import DelegationRunner
from tauraft.server.state_machine.sessions.session_runner import SessionRunner
from tauraft.server.state_machine.sessions.store import OpenTicket, Outcome, StoredAnswer, payload_hash
from tauraft.util.names import SYSTEM


class SessionCommands:
    """Checks each command against its session's earlier commands and limits, and passes it to the part that runs it."""

    def __init__(
        self,
        runner: Runner,
        answers: Answers,
        session_runner: SessionRunner,
        scheduler: Scheduler,
        delegation_runner: DelegationRunner,
    ) -> None:
        self._runner, self._answers, self._session_runner = runner, answers, session_runner
        self._scheduler, self._delegation = scheduler, delegation_runner
        self._registry, self._state, self._sessions = runner.registry, runner.state, runner.state.sessions

    def run(
        self, session_id: int, sequence: int, acked_below: int, kept: Sequence[int], wait_ns: int, payload: bytes,
        message: Message[Any] | None,
    ) -> None:  # fmt: skip
        """Run one item of a log entry. ``message`` is None if ``payload`` has yet to be decoded."""
        runner, state = self._runner, self._state
        session = self._sessions.to_change(session_id)
        if session is None or session.expires_ns <= state.now_ns or session.is_revoked:
            lost = errors.encode(session_lost())
            self._answers.outcomes.append(Outcome(session_id, sequence, AnswerKind.ERROR, lost))
            return
        if session.rest is not None:
            # A resting session has an extended deadline, but this command may acquire something, such as a lock. Go
            # back to the normal deadline, so that the lock is released in time if the client dies (SAFETY 48).
            # A full TTL must remain: a replica may have just answered a keepalive without logging it, and the client
            # then relies on its session for another TTL. For the same reason, every later command resets the deadline
            # too, until one of the session's keepalives is logged again.
            self._session_runner.expire_in(session, session.ttl_ns)
        predecessor = 0
        if len(kept) > 1 and kept[-2] == FOLLOWS and state.level >= levels.CHECKS_ORDER:
            kept, predecessor = kept[:-2], kept[-1]
        session.acknowledge(acked_below, kept)
        if sequence in session.acknowledged:
            return  # acknowledged or given up by its client, so it must not run (SAFETY 5)
        hash_ = payload_hash(payload)
        known = session.answers.get(sequence) or session.tickets.get(sequence)
        if known is not None:
            if known.hash != hash_ and known.hash:
                refused = InvalidCommand(
                    worded(t"this session has already used the sequence number {sequence} for a different command")
                )
                self._answers.outcomes.append(Outcome(session_id, sequence, AnswerKind.ERROR, errors.encode(refused)))
            elif isinstance(known, StoredAnswer):
                self._answers.outcomes.append(Outcome(session_id, sequence, known.kind, known.data))
            return
        if predecessor and not self._answers.has_run(session, predecessor):  # SAFETY 82
            self._answers.outcomes.append(Outcome(session_id, sequence, AnswerKind.ERROR, TOO_EARLY))
            return
        outstanding = len(session.answers) + len(session.tickets)
        if outstanding >= 2 * MAX_OUTSTANDING:
            # The refusals below are stored as answers too, so they need a limit of their own. Beyond that limit, a
            # client that keeps sending gets no answer at all. Its session is not ended, because that would give its
            # locks to others while the client still relies on them.
            return
        if outstanding >= MAX_OUTSTANDING or self._answers.counted_bytes(session) >= MAX_SESSION_BYTES:
            if wait_ns == BACKGROUND_NS and state.level >= levels.CHECKS_ORDER:  # a refusal would cost it its place
                self._answers.outcomes.append(Outcome(session_id, sequence, AnswerKind.ERROR, TOO_EARLY))
                return
            too_many = TooManyOutstanding(
                worded(
                    t"this session has reached its limit of {MAX_OUTSTANDING} unfinished commands or "
                    t"{MAX_SESSION_BYTES >> 20} MiB of unacknowledged answers; nothing changed. Send fewer commands at "
                    t"a time, or request less data"
                )
            )
            self._answers.store(session, sequence, AnswerKind.ERROR, errors.encode(too_many), hash_, None)
            return
        inactive = runner.why_inactive(payload, message)
        if inactive is not None:
            self._answers.store(session, sequence, AnswerKind.ERROR, errors.encode(inactive), hash_, None)
            return
        if message is None:
            try:
                message = self._registry.decode(payload)
            except InvalidCommand as unknown:
                self._answers.store(session, sequence, AnswerKind.ERROR, errors.encode(unknown), hash_, None)
                return
        if message.fsm == SYSTEM and isinstance(message, delegation.DelegatedCommand):
            self._delegation.run(session, sequence, hash_, message)
            return
        if type(message) is RevokeSession:
            self._answers.store(
                session,
                sequence,
                AnswerKind.VALUE,
                encode_answer(message, self._session_runner.revoke(message)),
                hash_,
                None,
            )
            return
        kind, data, undo = self._scheduler.execute_or_defer(message, payload, session_id, sequence)
        if kind is None:
            # Store the revision of the ticket, not the machine's current revision, which the handler may have advanced
            # since.
            session.wait(sequence, OpenTicket(data or payload, hash_, runner.context.revision))
            self._scheduler.limit_wait(session_id, sequence, wait_ns)
        else:
            self._answers.store(
                session, sequence, kind, data, hash_, payload if undo else None, message.fsm, runner.context.revision
            )
        if runner.effects:
            self._answers.deliver_effects()
