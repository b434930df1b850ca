"""Provides a session on a manual clock, for tests that play the replica's part message by message."""

from __future__ import annotations

from typing import Any, TypeVar

from tauraft.client.session import Session
from tauraft.client.waiters import Submission
from tauraft.keys import Rank
from tauraft.limits import SECOND_NS
from tauraft.protocol import Answer, AnswerKind, Attached, Open, Opened, ToReplica, Welcome

T = TypeVar("T")

TTL_NS = 100 * SECOND_NS


class ManualSession:
    """Owns a session, and is its link. ``errors`` has the error, or None, of each command that has ended."""

    peer_id, rank, is_local, is_of_host, protocol = "A", Rank.MEMBER, False, False, 1

    def __init__(self, **options: Any) -> None:
        self.now_ns = SECOND_NS
        self.errors: list[BaseException | None] = []
        self._messages: list[ToReplica] = []
        self._options = options
        self.session = self._new_session()

    def open(self, session_id: int = 7, cluster_id: bytes = b"c") -> ManualSession:
        """Connect to a leader, which opens and attaches the session."""
        self.session.received(Welcome(1, self.peer_id, cluster_id, self.peer_id, ()))
        self.session.link_up(self)
        self.session.received(Opened(self.sent(Open)[-1].nonce, session_id, 1))
        self.session.received(Attached(session_id, 1))
        return self

    def begin_next_session(self) -> None:
        lost, self.session = self.session, self._new_session()
        self.session.follow(lost)

    def submit(
        self, payload: bytes = b"", *, waits: bool | None = False, timeout_ns: int | None = None, **options: Any
    ) -> Submission:
        return self.session.submit(
            payload,
            waits=waits,
            timeout_ns=timeout_ns,
            plain_timeout_ns=10 * SECOND_NS,
            done=lambda _, error: self.errors.append(error),
            **options,
        )

    def answer(self, sequence: int, kind: AnswerKind = AnswerKind.VALUE, data: bytes = b"") -> None:
        self.session.received(Answer(self.session.id, sequence, 1, kind, data))

    def advance(self, delay_ns: int) -> None:
        """Move the clock forward, and wake the session at each of its deadlines."""
        end_ns = self.now_ns + delay_ns
        while (due_ns := self.session.next_deadline()) <= end_ns:
            self.now_ns = max(self.now_ns, due_ns)
            self.session.on_time()
        self.now_ns = end_ns

    def sent(self, kind: type[T]) -> list[T]:
        return [message for message in self._messages if isinstance(message, kind)]

    def send(self, message: ToReplica) -> None:
        self._messages.append(message)

    send_later = send

    def close(self) -> None:
        pass

    def _new_session(self) -> Session:
        return Session(ttl_ns=TTL_NS, clock=lambda: self.now_ns, random_bytes=bytes, **self._options)
