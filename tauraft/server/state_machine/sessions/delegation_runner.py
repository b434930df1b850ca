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

from dataclasses import fields, replace
from hashlib import sha256
from hmac import compare_digest
from typing import Any

from tauraft import errors
from tauraft.errors import InvalidCommand, Overloaded, Refused, TauraftError
from tauraft.fsm import Message
from tauraft.fsm.codecs.payloads import encode_answer
from tauraft.keys import Rank
from tauraft.limits import MAX_DETACHED_WAITS, MAX_SESSION_BYTES, MAX_SESSIONS, REQUEST_ID_NS, SECOND_NS
from tauraft.protocol import TRY_NS, AnswerKind
from tauraft.protocol.delegation import SECRET_PREFIX_BYTES, CloseFor, DelegatedCommand, KeepAliveFor, OpenFor, RunFor
from tauraft.protocol.operators import RevokeSession
from tauraft.protocol.system import Open
from tauraft.server.state_machine import levels
from tauraft.server.state_machine.handlers.context import SessionlessContext, needs_session
from tauraft.server.state_machine.hold_off import HoldOff
from tauraft.server.state_machine.runner import POSTPONED, Result, Runner
from tauraft.server.state_machine.scheduler import Scheduler
from tauraft.server.state_machine.sessions.answers import Answers, EncodedAnswer, session_gone
from tauraft.server.state_machine.sessions.request_ledger import Request, most_ids
from tauraft.server.state_machine.sessions.session_runner import SessionRunner
from tauraft.server.state_machine.sessions.store import OpenTicket, Sender, Session, SharedWait, detached_place
from tauraft.server.state_machine.timers.firing import why_behind
from tauraft.types import Owner


class DelegationRunner:
    """Runs the commands which a gateway, such as an HTTP server, sends for its clients."""

    def __init__(
        self, runner: Runner, answers: Answers, session_runner: SessionRunner, hold_off: HoldOff, scheduler: Scheduler
    ) -> None:
        self._runner = runner
        self._state = runner.state
        self._answers = answers
        self._session_runner = session_runner
        self._hold_off = hold_off
        self._scheduler = scheduler
        self._registry = runner.registry
        self._sessions = runner.state.sessions
        self._system = runner.state.system
        self._sessionless = SessionlessContext(runner)

    def run(self, gateway: Session, sequence: int, hash_: bytes, command: DelegatedCommand) -> None:
        """Run a gateway's command, and store the answer in the gateway's session.

        If the command has to wait, for a lock for example, its answer is stored later.
        """
        answer: EncodedAnswer | None
        try:
            if gateway.rank is not Rank.MEMBER:
                raise Refused("not-authorized", "acting for another caller needs a member's key; nothing changed")
            self._system.refuse_if_revoked(command.token_id)
            if isinstance(command, RunFor):
                answer = self._run_for(command, gateway, sequence, hash_)
            else:
                answer = AnswerKind.VALUE, encode_answer(command, self._change_session(command))
        except TauraftError as error:  # errors of handlers do not reach here, because they are returned as answers
            answer = AnswerKind.ERROR, errors.encode(error)
        if answer is not None:
            self._answers.reply(gateway, sequence, hash_, answer)
        self._answers.deliver_effects()

    # Sessions.

    def _change_session(self, command: OpenFor | KeepAliveFor | CloseFor) -> int | None:
        if isinstance(command, OpenFor):
            return self._open_detached(command)
        session = self._session_of(command)
        if isinstance(command, CloseFor):
            self._session_runner.end(session.id)
            return None
        self._session_runner.expire_in(session, session.ttl_ns)
        return session.ttl_ns

    def _open_detached(self, command: OpenFor) -> int:
        # This nonce is longer than a client's nonce may be, so it cannot match a client's session.
        nonce = bytes([command.rank.value]) + command.secret_hash * 2
        known = self._sessions.opened_by(nonce)
        if known is None:
            # The number of sessions is limited per peer and per host. For these limits, each caller's name counts as a
            # separate peer and host (SAFETY 73). Below level 4, a whole rank does.
            is_by_name = self._state.level >= levels.SHARES_BY_NAME
            place = detached_place(command.rank, command.peer_id if is_by_name else "")
            self._session_runner.open(
                Open(nonce, command.secret_hash, command.ttl_ns, place, place, 0, command.label, "", command.rank)
            )
            opened = self._sessions.opened_by(nonce)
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
        if not known.is_usable(self._state.now_ns):
            raise session_gone()
        self._sessions.to_change(known.id)
        self._session_runner.expire_in(known, known.ttl_ns)  # the caller counts the ttl from this request
        return known.id

    def _session_of(self, command: RunFor | KeepAliveFor | CloseFor) -> Session:
        """Return the detached session that the caller may use, or raise ``Refused`` (SAFETY 49)."""
        session = self._sessions.to_change(command.session)
        if session is None or session.shared_waits is None or session.expires_ns <= self._state.now_ns:
            raise session_gone()
        if session.is_revoked and not isinstance(command, CloseFor):  # closing proves that the caller has given up
            raise session_gone()
        secret_hash = sha256(command.secret).digest()
        if not compare_digest(session.secret_hash, secret_hash) and not _is_unclaimed(session, command.secret):
            raise session_gone()
        if not command.rank.includes(session.rank):
            raise Refused(
                "not-authorized",
                f"this session was opened with {session.rank.word} privileges, and using it needs at least the same, "
                f"but the caller has only {command.rank.word} privileges; nothing changed",
            )
        session.secret_hash = secret_hash  # the first full secret that is used becomes the only valid one
        return session

    # Commands.

    def _run_for(self, command: RunFor, gateway: Session, sequence: int, hash_: bytes) -> EncodedAnswer | None:
        """Run a caller's command, unless an earlier attempt of the same request has already run it.

        Return None if the answer will be delivered separately, by ``Answers.store``.
        """
        runner, state = self._runner, self._state
        if len(command.commands) != 1:
            raise InvalidCommand(f"RunFor takes one command, got {len(command.commands)}; nothing changed")
        [payload] = command.commands
        session = self._session_of(command) if command.session else None
        wait_ns = max(command.wait_ns, TRY_NS)
        request = None
        if command.request_id:
            request = Request.of(
                command.request_id, payload, command.session, command.peer_id, command.rank, state.level
            )
            if (answer := self._stored_answer(request)) is not None:
                return answer
            if session is not None and (waiting := _waiting_as(session, request)) is not None:
                self._answers.join(session, waiting, gateway, sequence, hash_)
                self._scheduler.limit_wait(session.id, waiting, wait_ns)
                return None
            if not state.requests.has_capacity(request, state.quota_bytes):
                raise Overloaded(
                    f"too many request ids were sent in the last {REQUEST_ID_NS // SECOND_NS} s, so nothing changed; "
                    f"try again later. The cluster can remember {most_ids(state.quota_bytes)} ids, and each caller "
                    "may use only a share of them",
                    retry_after=1.0,
                )
        message = runner.decode_part(payload)
        if type(message) is RevokeSession:
            revoked = AnswerKind.VALUE, encode_answer(message, self._session_runner.revoke(message))
            if request is not None:
                state.requests.add(request, state.now_ns, *revoked, None, state.quota_bytes, state.level)
            return revoked
        if session is None:
            return self._run_sessionless(message, request, Sender(command.peer_id))
        if session.label and state.level >= levels.SHOWS_SESSION_LABELS:
            labelled = with_label(message, command.peer_id, session.label)
            if labelled is not None:
                message, payload = labelled, self._registry.encode(labelled)
        assert session.shared_waits is not None
        is_full = (
            len(session.tickets) >= MAX_DETACHED_WAITS or self._answers.counted_bytes(session) >= MAX_SESSION_BYTES
        )
        if is_full and wait_ns != TRY_NS:
            raise errors.TooManyOutstanding(
                f"this session already has {MAX_DETACHED_WAITS} waiting commands, or its waiting commands and stored "
                f"answers take up {MAX_SESSION_BYTES >> 20} MiB; nothing changed. Try again when some of its commands "
                "have finished"
            )
        own_sequence = state.revision + 1  # a command that waits uses up this revision, so the number is unique
        session.shared_waits[own_sequence] = SharedWait(request, [])
        self._answers.join(session, own_sequence, gateway, sequence, hash_)
        kind, data, may_withdraw = self._scheduler.execute_or_defer(message, payload, session.id, own_sequence)
        revision = runner.context.revision
        if kind is None:
            if wait_ns == TRY_NS and revision == own_sequence:
                session.shared_waits[own_sequence].place = None  # a caller that does not wait earns no new place
            session.wait(own_sequence, OpenTicket(data or payload, b"", revision))
            self._scheduler.limit_wait(session.id, own_sequence, wait_ns)
        else:
            undo = payload if may_withdraw else None
            self._answers.store(session, own_sequence, kind, data, b"", undo, message.fsm, revision)
        return None

    def _stored_answer(self, request: Request) -> EncodedAnswer | None:
        record = self._state.requests.get(request.key, self._state.now_ns)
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
        self._state.requests.make_final(record)
        return record.kind, record.data

    def _run_sessionless(self, message: Message[Any], request: Request | None, sender: Sender) -> EncodedAnswer:
        """Run the command of a caller that has no session.

        The command's revision number serves as a temporary session id. If ``context.session`` were None, the handler
        would assume that a timer had sent the command.
        """
        runner, state = self._runner, self._state
        usual = runner.context
        runner.context, runner.sessionless_sender = self._sessionless.replacing(usual), sender
        try:
            result = runner.execute(message, state.revision + 1, 1, self._run_without_holding)
        finally:
            runner.context, runner.sessionless_sender = usual, None
        if result is POSTPONED:
            # It has no session to wait in, and a retry with the same request id must run it.
            raise why_behind(runner.awaited_plugin) if runner.awaited_plugin else runner.why_paused()
        kind, data, _ = result
        assert kind is not None
        self._answers.add_to_checksum(message.fsm, kind, data)
        if request is not None:
            state.requests.add(request, state.now_ns, kind, data, None, state.quota_bytes, state.level)
        return kind, data

    def _run_without_holding(self, message: Message[Any], session_id: int | None, sequence: int) -> Result:
        """Run a command for a caller without a session. Raise ``Refused`` if it waits or takes a hold, such as a lock.

        Holds are detected by a dry run of the plugins' ``@session_ended`` handlers: if they find something to release,
        the command has acquired a hold. The dry run covers only plugins that have read ``context.session``, so a plain
        ``put`` skips it.

        During a hold-off, a fencing token counts as a hold too. Without a session, the command cannot be deferred.
        """
        runner, state = self._runner, self._state
        assert session_id is not None
        first = state.revision + 1
        result = runner.run_command(message, session_id, sequence)
        if self._hold_off.ends_ns is not None and self._hold_off.has_issued_token(first):
            raise needs_session(message)
        readers = [state.fsms[name] for name in self._sessionless.readers]
        if result[0] is None or (readers and runner.would_release(readers, session_id)):
            raise needs_session(message)
        return result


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


def _id_reused() -> Refused:
    return Refused("request-id-reused", "this request id was already used for a different request; nothing changed")


def with_label(message: Any, caller: str, label: str) -> Message[Any] | None:
    """Return a copy of ``message`` that shows ``caller`` under ``label``, or None if there is nothing to change.

    ``caller`` is a peer id such as ``http:billing``, which the gateway describes as ``Owner(host="http",
    label="billing")``. The caller chooses the label freely, so the copy keeps the authenticated name in ``peer_id``.

    The gateway must not look the label up itself. Members of different versions would then send different commands for
    one request, and a retry would be refused.
    """
    host, _, name = caller.partition(":")
    if label == name:
        return None
    described, labelled = Owner(host=host, label=name), Owner(peer_id=caller, host=host, label=label)
    values = {field.name: getattr(message, field.name) for field in fields(message)}
    changes = {field: labelled for field, value in values.items() if type(value) is Owner and value == described}
    try:
        return replace(message, **changes) if changes else None
    except MemoryError:
        raise
    except BaseException:  # a check in the plugin's class refuses the label, as it does on every replica
        return None
