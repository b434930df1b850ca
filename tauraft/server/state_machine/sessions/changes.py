"""Records how sessions change, and undoes or repeats such changes (``effects``).

A change is ``[id]`` if the session has ended. Otherwise it is ``[id, head, expires_ns, floor, kept, forgotten, answers,
ended, tickets]``. ``head`` is the encoded session without its answers and tickets, or None if only the fields that follow
have changed. ``forgotten`` and ``ended`` are sequence numbers. ``answers`` and ``tickets`` have the new ones.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from itertools import compress
from operator import is_not
from typing import Any, Final

from tauraft.protocol import AnswerKind
from tauraft.protocol.acknowledged import Acknowledged
from tauraft.server.state_machine.sessions.places import KeptPlaces
from tauraft.server.state_machine.sessions.store import OpenTicket, Session, Sessions, SharedWait, StoredAnswer

KINDS: Final = {int(kind): kind for kind in AnswerKind}  # calling the enum takes five times as long


class SessionChanges:
    """Observes ``Sessions``, and keeps a copy of each session from before its first change."""

    def __init__(self, sessions: Sessions) -> None:
        self._sessions = sessions
        self._before: dict[int, Session | None] = {}
        self._order: list[int] | None = None

    def changing(self, session_id: int, session: Session | None) -> None:
        if session_id not in self._before:
            self._before[session_id] = session and _copy_of(session)

    def removing(self, order: Iterable[int]) -> None:
        if self._order is None:
            self._order = list(order)

    def undo(self) -> None:
        # Undo the latest first, because a repeated ``Open`` may have reused the nonce of a session that has just ended.
        for session_id, session in reversed(self._before.items()):
            if session is None:
                self._sessions.remove(session_id)
            else:
                self._sessions.put(session)
        if self._order is not None:
            self._sessions.reorder(self._order)

    def encode(self) -> list[Sequence[Any]]:
        return [_change(one, old, self._sessions.get(one)) for one, old in self._before.items()]


def write_change(sessions: Sessions, change: Sequence[Any]) -> bool:
    """Repeat a change from ``SessionChanges.encode``. Return False if it was made for another state of the session."""
    if len(change) == 1:
        sessions.remove(change[0])
        return True
    session_id, head, expires_ns, floor, kept, forgotten, answers, ended, tickets = change
    session = old = sessions.to_change(session_id)
    if head is not None:
        session = Session.decode(head)
        if old is not None:
            session.answers, session.tickets = old.answers, old.tickets
            session.kept_bytes, session.uncounted_bytes = old.kept_bytes, old.uncounted_bytes
        sessions.put(session)
    if session is None:
        return False
    session.expires_ns, session.acknowledged.floor, session.acknowledged.kept = expires_ns, floor, kept
    session.forget(forgotten)
    for sequence, kind, data, hash_, revision, undo in answers:
        session.answer(sequence, StoredAnswer(KINDS[kind], data, hash_, revision, undo))
    for sequence in ended:
        session.end_wait(sequence)
    for sequence, *ticket in tickets:
        session.end_wait(sequence)
        session.wait(sequence, OpenTicket(*ticket))
    return True


def _copy_of(one: Session) -> Session:
    """Copy a session. Its stored answers and tickets never change, so they are shared."""
    waits, places = one.shared_waits, one.places
    if waits is not None:
        waits = {sequence: SharedWait(wait.request, [*wait.attempts], wait.place) for sequence, wait in waits.items()}
    # This is several times as fast as ``dataclasses.replace``.
    return Session(
        one.id, one.nonce, one.secret_hash, one.ttl_ns, one.expires_ns, one.peer_id, one.host, one.pid, one.label,
        one.presence, one.rank, one.rest, waits, places and KeptPlaces(places.rows()),
        Acknowledged(one.acknowledged.floor, one.acknowledged.kept), one.answers.copy(), one.tickets.copy(),
        one.kept_bytes, one.uncounted_bytes, one.is_revoked,
    )  # fmt: skip


def _change(session_id: int, old: Session | None, new: Session | None) -> Sequence[Any]:
    if new is None:
        return (session_id,)
    head = None
    if old is None or new.shared_waits is not None or old.rest != new.rest or old.is_revoked != new.is_revoked:
        head = replace(new, answers={}, tickets={}).encode()
    answers, tickets = ({}, {}) if old is None else (old.answers, old.tickets)
    return (
        session_id,
        head,
        new.expires_ns,
        new.acknowledged.floor,
        new.acknowledged.kept,
        [*answers.keys() - new.answers.keys()],
        [(s, a.kind, a.data, a.hash, a.revision, a.undo) for s, a in _new_items(answers, new.answers)],
        [*tickets.keys() - new.tickets.keys()],
        [(s, t.payload, t.hash, t.revision) for s, t in _new_items(tickets, new.tickets)],
    )


def _new_items(old: dict[int, Any], new: dict[int, Any]) -> Iterable[tuple[int, Any]]:
    # A session may have thousands of unchanged items, so no Python code runs for those.
    return compress(new.items(), map(is_not, new.values(), map(old.get, new))) if new else ()
