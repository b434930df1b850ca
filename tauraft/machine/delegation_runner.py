"""Applies the commands that a *gateway*, such as an HTTP server, sends on behalf of its callers.

Two sessions are involved. The gateway sends the command, and receives the answer, through its own session. Anything
that the command acquires belongs to the caller's *detached* session, which is not tied to a connection. A caller that
acquires nothing needs no session.

A caller may retry a request through any gateway, so one command may arrive several times. Each arrival is an *attempt*.
Attempts with the same request id run the command only once. If the command is still waiting, for a lock for example,
the attempts wait together for its answer (``SharedWait``). The answers for retries are stored by request id
(``request_ledger``), and not in the detached session.

docs/internals/detached-sessions.md explains the rules (SAFETY 49 to 51, 69 and 70).
"""

from __future__ import annotations

from hashlib import sha256
from hmac import compare_digest
from typing import Any

from tauraft import errors
from tauraft.errors import InvalidCommand, Overloaded, Refused, TauraftError
from tauraft.fsm import Message
from tauraft.fsm.codec import INT_MAX, names_of
from tauraft.fsm.payloads import encode_answer
from tauraft.keys import Rank
from tauraft.limits import (
    MAX_ATTEMPTS,
    MAX_DETACHED_WAITS,
    MAX_SESSION_BYTES,
    MAX_SESSIONS,
    REQUEST_ID_NS,
    SECOND_NS,
)
from tauraft.machine import levels
from tauraft.machine.context import SessionlessContext, needs_session
from tauraft.machine.places import KEPT_NS, KeptPlaces, Place, line_of
from tauraft.machine.registry import Registry
from tauraft.machine.request_ledger import Request, RequestLedger, most_ids
from tauraft.machine.revocation import RevocationRunner
from tauraft.machine.runner import POSTPONED, Result
from tauraft.machine.session_labels import with_label
from tauraft.machine.session_runner import wait_timer_key
from tauraft.machine.sessions import OpenTicket, Session, SharedWait, StoredAnswer, detached_place
from tauraft.names import SYSTEM
from tauraft.protocol import TRY_NS, AnswerKind
from tauraft.protocol.delegation import (
    SECRET_PREFIX_BYTES,
    SESSION_GONE,
    WAIT_TIMED_OUT,
    Attempt,
    CloseFor,
    DelegatedCommand,
    KeepAliveFor,
    OpenFor,
    RunFor,
)
from tauraft.protocol.operators import RevokeSession
from tauraft.protocol.system import Deferred, Open, Withdraw

_Answer = tuple[AnswerKind, bytes]


class DelegationRunner(RevocationRunner):
    """The part of ``Machine`` that runs commands which a gateway, such as an HTTP server, sends for its clients."""

    def __init__(self, registry: Registry) -> None:
        super().__init__(registry)
        self.requests = RequestLedger()
        self._sessionless = SessionlessContext(self)
        self._offered: Place | None = None  # the place in the ticket of the running command

    def _run_delegated(self, gateway: Session, sequence: int, hash_: bytes, command: DelegatedCommand) -> None:
        """Run a gateway's command, and store the answer in the gateway's session.

        If the command has to wait, for a lock for example, its answer is stored later.
        """
        answer: _Answer | None
        try:
            if gateway.rank is not Rank.MEMBER:
                raise Refused("not-authorized", "acting for another caller needs a member's key; nothing changed")
            self.system.refuse_if_revoked(command.token_id)
            if isinstance(command, RunFor):
                answer = self._run_for(command, gateway, sequence, hash_)
            else:
                answer = AnswerKind.VALUE, encode_answer(command, self._change_session(command))
        except TauraftError as error:  # errors of handlers do not reach here, because they are returned as answers
            answer = AnswerKind.ERROR, errors.encode(error)
        if answer is not None:
            self._reply(gateway, sequence, hash_, answer)
        self._deliver_effects()

    # Sessions.

    def _change_session(self, command: OpenFor | KeepAliveFor | CloseFor) -> int | None:
        if isinstance(command, OpenFor):
            return self._open_detached(command)
        session = self._session_of(command)
        if isinstance(command, CloseFor):
            self._end(session.id)
            return None
        self._expire_in(session, session.ttl_ns)
        return session.ttl_ns

    def _open_detached(self, command: OpenFor) -> int:
        # This nonce is longer than a client's nonce may be, so it cannot match a client's session.
        nonce = bytes([command.rank.value]) + command.secret_hash * 2
        known = self.sessions.opened_by(nonce)
        if known is None:
            # The number of sessions is limited per peer and per host. For these limits, each caller's name counts as a
            # separate peer and host (SAFETY 73). Below level 4, a whole rank does.
            is_by_name = self.level >= levels.SHARES_BY_NAME
            place = detached_place(command.rank, command.peer_id if is_by_name else "")
            self._open(
                Open(nonce, command.secret_hash, command.ttl_ns, place, place, 0, command.label, "", command.rank)
            )
            opened = self.sessions.opened_by(nonce)
            if opened is None:
                tokens = "tokens of this name" if is_by_name else f"{command.rank.word} tokens"
                raise Overloaded(
                    f"too many sessions: the cluster allows {MAX_SESSIONS} in total, and callers with "
                    f"{tokens} have used up their share; no session was opened. Close unused "
                    "sessions, or try again later",
                    retry_after=1.0,
                )
            opened.shared_waits = {}
            return opened.id
        if known.secret_hash != command.secret_hash:
            raise Refused(
                "request-id-reused",
                "an earlier request with the same request id opened a session, which is now in use and cannot be "
                "handed out again; to open a new session, send a new random request id",
            )
        if (known.ttl_ns, known.label) != (command.ttl_ns, command.label):
            raise _id_reused()
        if not known.is_usable(self.now_ns):
            raise _session_gone()
        self.sessions.to_change(known.id)
        self._expire_in(known, known.ttl_ns)  # the caller counts the ttl from this request
        return known.id

    def _session_of(self, command: RunFor | KeepAliveFor | CloseFor) -> Session:
        """Return the detached session that the caller may use, or raise ``Refused`` (SAFETY 49)."""
        session = self.sessions.to_change(command.session)
        if session is None or session.shared_waits is None or session.expires_ns <= self.now_ns:
            raise _session_gone()
        if session.is_revoked and not isinstance(command, CloseFor):  # closing proves that the caller has given up
            raise _session_gone()
        secret_hash = sha256(command.secret).digest()
        if not compare_digest(session.secret_hash, secret_hash) and not _is_unclaimed(session, command.secret):
            raise _session_gone()
        if not command.rank.includes(session.rank):
            raise Refused(
                "not-authorized",
                f"this session was opened with {session.rank.word} privileges, and using it needs at least the same, "
                f"but the caller has only {command.rank.word} privileges; nothing changed",
            )
        session.secret_hash = secret_hash  # the first full secret that is used becomes the only valid one
        return session

    def _end(self, session_id: int) -> None:
        self._fail_attempts(self.sessions.to_change(session_id))
        super()._end(session_id)

    def _end_waits_of_revoked(self, session: Session) -> None:
        self._fail_attempts(session)
        super()._end_waits_of_revoked(session)

    def _fail_attempts(self, session: Session | None) -> None:
        """Tell the gateways that wait for a detached session's commands that the session is gone."""
        if session is not None and session.shared_waits:
            waits, session.shared_waits = session.shared_waits, {}
            gone = AnswerKind.ERROR, errors.encode(_session_gone())
            for wait in waits.values():
                for attempt in wait.attempts:
                    self._answer_attempt(attempt, gone)

    # Commands.

    def _run_for(self, command: RunFor, gateway: Session, sequence: int, hash_: bytes) -> _Answer | None:
        """Run a caller's command, unless an earlier attempt of the same request has already run it.

        Return None if the answer will be delivered separately, by ``_hand_over``.
        """
        if len(command.commands) != 1:
            raise InvalidCommand(f"RunFor takes one command, got {len(command.commands)}; nothing changed")
        [payload] = command.commands
        session = self._session_of(command) if command.session else None
        wait_ns = max(command.wait_ns, TRY_NS)
        request = None
        if command.request_id:
            request = Request.of(
                command.request_id, payload, command.session, command.peer_id, command.rank, self.level
            )
            if (answer := self._stored_answer(request)) is not None:
                return answer
            if session is not None and (waiting := _waiting_as(session, request)) is not None:
                self._join(session, waiting, gateway, sequence, hash_)
                self._limit_wait(session.id, waiting, wait_ns)
                return None
            if not self.requests.has_capacity(request, self._quota_bytes):
                raise Overloaded(
                    f"too many request ids were sent in the last {REQUEST_ID_NS // SECOND_NS} s, so nothing changed; "
                    f"try again later. The cluster can remember {most_ids(self._quota_bytes)} ids, and each caller "
                    "may use only a share of them",
                    retry_after=1.0,
                )
        message = self._decode_part(payload)
        if type(message) is RevokeSession:
            revoked = AnswerKind.VALUE, encode_answer(message, self._revoke(message))
            if request is not None:
                self.requests.add(request, self.now_ns, *revoked, None, self._quota_bytes, self.level)
            return revoked
        if session is None:
            return self._run_sessionless(message, request)
        if session.label and self.level >= levels.SHOWS_SESSION_LABELS:
            labelled = with_label(message, command.peer_id, session.label)
            if labelled is not None:
                message, payload = labelled, self.registry.encode(labelled)
        assert session.shared_waits is not None
        is_full = len(session.tickets) >= MAX_DETACHED_WAITS or self._counted_bytes(session) >= MAX_SESSION_BYTES
        if is_full and wait_ns != TRY_NS:
            raise errors.TooManyOutstanding(
                f"this session already has {MAX_DETACHED_WAITS} waiting commands, or its waiting commands and stored "
                f"answers take up {MAX_SESSION_BYTES >> 20} MiB; nothing changed. Try again when some of its commands "
                "have finished"
            )
        own_sequence = self.revision + 1  # a command that waits uses up this revision, so the number is unique
        session.shared_waits[own_sequence] = SharedWait(request, [])
        self._join(session, own_sequence, gateway, sequence, hash_)
        kind, data, may_withdraw = self._execute_or_defer(message, payload, session.id, own_sequence)
        revision = self._context.revision
        if kind is None:
            if wait_ns == TRY_NS and revision == own_sequence:
                session.shared_waits[own_sequence].place = None  # a caller that does not wait earns no new place
            session.wait(own_sequence, OpenTicket(data or payload, b"", revision))
            self._limit_wait(session.id, own_sequence, wait_ns)
        else:
            undo = payload if may_withdraw else None
            self._store(session, own_sequence, kind, data, b"", undo, message.fsm, revision)
        return None

    def _stored_answer(self, request: Request) -> _Answer | None:
        record = self.requests.get(request.key, self.now_ns)
        if record is None:
            return None
        if record.command_hash != request.command_hash:
            raise _id_reused()
        if record.data is None:
            raise Refused(
                "answer-not-kept",
                "this is a retry of a request that has already run, and the cluster had no space left to keep the "
                "original answer; the request was not run again, so read the current state to see its effect",
                outcome="unknown",
            )
        self.requests.make_final(record)
        return record.kind, record.data

    def _run_sessionless(self, message: Message[Any], request: Request | None) -> _Answer:
        """Run the command of a caller that has no session.

        The command's revision number serves as a temporary session id. If ``context.session`` were None, the handler
        would assume that a timer had sent the command.
        """
        usual = self._context
        self._context = self._sessionless.replacing(usual)
        try:
            result = self._execute(message, self.revision + 1, 1, self._run_without_holding)
        finally:
            self._context = usual
        if result is POSTPONED:
            raise self._why_paused()  # it has no session to wait in, and a retry with the same request id must run it
        kind, data, _ = result
        assert kind is not None
        self._add_to_checksum(message.fsm, kind, data)
        if request is not None:
            self.requests.add(request, self.now_ns, kind, data, None, self._quota_bytes, self.level)
        return kind, data

    def _run_without_holding(self, message: Message[Any], session_id: int | None, sequence: int) -> Result:
        """Run a command for a caller without a session. Raise ``Refused`` if it waits or takes a hold, such as a lock.

        Holds are detected by a dry run of the plugins' ``@session_ended`` handlers: if they find something to release,
        the command has acquired a hold. The dry run covers only plugins that have read ``context.session``, so a plain
        ``put`` skips it.

        During a hold-off, a fencing token counts as a hold too. Without a session, the command cannot be deferred.
        """
        assert session_id is not None
        first = self.revision + 1
        result = self._run_command(message, session_id, sequence)
        if self.hold_off_ends_ns is not None and self._has_issued_token(first):
            raise needs_session(message)
        readers = [self._fsms[name] for name in self._sessionless.readers]
        if result[0] is None or (readers and self._would_release(readers, session_id)):
            raise needs_session(message)
        return result

    # Places in line.

    def place_in_line(self, session_id: int, kind: type[Message[Any]], name: str, revision: int) -> int:
        """Return the revision of the session's best place in this line, or ``revision`` if it has none.

        The place is not taken yet, because the command may be rolled back and run again.
        """
        session = self.sessions.get(session_id)
        is_detached = session is not None and session.shared_waits is not None
        if session is None or not is_detached or self.level < levels.KEEPS_PLACES:
            return revision
        if self._offered is None:  # a command stands in one line only, even if its handler makes several tickets
            line = line_of(kind.fsm, kind.tag, name)
            kept = None if session.places is None else session.places.best(line, self.now_ns)
            self._offered = kept or Place(line, revision)
        return self._offered.revision

    def _execute_or_defer(self, message: Message[Any], payload: bytes, session_id: int, sequence: int) -> Result:
        """Run a session's command, and let it occupy the place in line that its ticket has, if any."""
        result = super()._execute_or_defer(message, payload, session_id, sequence)
        place, self._offered = self._offered, None
        if place is None or (result[0] is None and result[1]):  # a deferred command was rolled back, and runs later
            return result
        session = self.sessions.to_change(session_id)
        assert session is not None and session.shared_waits is not None
        if session.places is not None:
            session.places.take(place)
        session.shared_waits[sequence].place = place
        self._context.revision = place.revision  # the callers store this, to rebuild the ticket for a withdrawal
        return result

    def _keep_place(self, session: Session, place: Place | None) -> None:
        """Keep the place of a command that has just been withdrawn from its plugin (SAFETY 69)."""
        if place is None:
            return
        assert session.shared_waits is not None
        # After a disconnect, the caller's next poll may have arrived first. The place must last for the one after it.
        since_ns = self.now_ns
        for sequence, wait in session.shared_waits.items():
            if wait.place is not None and wait.place.line == place.line:
                timeout = self.system.timer_places.get((SYSTEM, wait_timer_key(session.id, sequence)))
                since_ns = max(since_ns, 0 if timeout is None else timeout.deadline_ns)
        if session.places is None:
            session.places = KeptPlaces()
        session.places.keep(place, min(since_ns + KEPT_NS, INT_MAX))

    # Attempts.

    def _join(self, session: Session, own_sequence: int, gateway: Session, sequence: int, hash_: bytes) -> None:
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
        gateway.wait(sequence, OpenTicket(self.registry.encode(attempt), hash_, 0))

    def _hand_over(self, session: Session, sequence: int, stored: StoredAnswer) -> None:
        assert session.shared_waits is not None
        wait = session.shared_waits.pop(sequence, None)
        if wait is None:
            return  # all attempts of this command were withdrawn, or the session is ending
        answer = stored.kind, stored.data
        if stored.kind is AnswerKind.WITHDRAWN:
            timed_out = Refused(WAIT_TIMED_OUT, "the wait timed out and was withdrawn; nothing is held")
            answer = AnswerKind.ERROR, errors.encode(timed_out)
            self._keep_place(session, wait.place)
        undo = sole_attempt = None
        if stored.undo is not None and len(wait.attempts) == 1:
            key = b"" if wait.request is None else wait.request.key
            line = b"" if wait.place is None else wait.place.line
            undo = self.registry.encode(Attempt(session.id, sequence, stored.undo, stored.revision, key, line))
            [sole_attempt] = wait.attempts
        if wait.request is not None:
            self.requests.add(wait.request, self.now_ns, *answer, sole_attempt, self._quota_bytes, self.level)
        for attempt in wait.attempts:
            self._answer_attempt(attempt, answer, undo)

    def _answer_attempt(self, attempt: tuple[int, int], answer: _Answer, undo: bytes | None = None) -> None:
        gateway = self.sessions.to_change(attempt[0])
        ticket = None if gateway is None else gateway.end_wait(attempt[1])
        if gateway is not None and ticket is not None:
            self._reply(gateway, attempt[1], ticket.hash, answer, undo)

    def _reply(self, gateway: Session, sequence: int, hash_: bytes, answer: _Answer, undo: bytes | None = None) -> None:
        """Send ``answer`` to a gateway, such as an HTTP server, by storing it in the gateway's session.

        Replicas compare checksums of their answers. This method does not update those checksums, because an answer is
        counted once, when its command runs, however many retries receive it.
        """
        self._answer_in(gateway, sequence, StoredAnswer(*answer, hash_, self.revision, undo))

    def _undo_grant(
        self, session_id: int, sequence: int, payload: bytes | None, revision: int, *, has_ended: bool = False
    ) -> None:
        assert payload is not None
        if names_of(payload)[0] != SYSTEM:
            super()._undo_grant(session_id, sequence, payload, revision, has_ended=has_ended)
            return
        attempt = self.registry.decode(payload)
        if isinstance(attempt, Deferred):
            self._withdraw_deferred(session_id, sequence)
            return
        assert isinstance(attempt, Attempt)
        session = self.sessions.to_change(attempt.session)
        if session is None or session.expires_ns <= self.now_ns:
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
            self._withdraw(Withdraw(session.id, own_sequence, 0, True))
            self._keep_place(session, wait.place)

    def _undo_sole_grant(self, session: Session, attempt: Attempt, leaving: tuple[int, int]) -> None:
        """Undo a grant, such as a lock, whose caller has disconnected (SAFETY 51).

        The grant is kept if a retry of the request may have delivered it to the caller.
        """
        if attempt.request:
            record = self.requests.get(attempt.request, self.now_ns)
            if record is None or record.sole_attempt != leaving:
                return
            self.requests.remove(attempt.request)
        super()._undo_grant(attempt.session, attempt.sequence, attempt.granted, attempt.revision)
        self._keep_place(session, Place(attempt.line, attempt.revision) if attempt.line else None)


def _is_unclaimed(session: Session, secret: bytes) -> bool:
    """Return whether ``session`` has not been used yet, and was opened with the same prefix as ``secret``.

    A caller that retries opening a session gets a different secret each time, and may use whichever one reaches it.
    These secrets share their first ``SECRET_PREFIX_BYTES`` bytes, so the session checks only that prefix at first. The
    first full secret that is used becomes the only valid one.
    """
    return compare_digest(session.secret_hash, sha256(secret[:SECRET_PREFIX_BYTES]).digest())


def _waiting_as(session: Session, request: Request) -> int | None:
    """If ``request`` repeats a command that still waits in ``session``, return that command's sequence number.

    Otherwise return None. Raise ``Refused`` if a waiting command has the same request id but different content.
    """
    assert session.shared_waits is not None
    for sequence, wait in session.shared_waits.items():
        if wait.request is not None and wait.request.key == request.key:
            if wait.request.command_hash != request.command_hash:
                raise _id_reused()
            return sequence
    return None


def _session_gone() -> Refused:
    return Refused(SESSION_GONE, "the session has expired or was closed, or its credential is wrong; open a new one")


def _id_reused() -> Refused:
    return Refused("request-id-reused", "this request id was already used for a different request; nothing changed")
