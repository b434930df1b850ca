"""Tests what a session does when its cluster is dissolved into another cluster (docs/internals/forming.md)."""

from __future__ import annotations

from typing import Any

import pytest

from tauraft import errors
from tauraft.client.session import Session, State
from tauraft.protocol import Answer, AnswerKind, Attach, Attached, Moved, Open, Opened, RenewNow, Submit, Welcome

S = 1_000_000_000
OLD, NEW = b"o" * 16, b"n" * 16


class Link:
    is_local = is_of_host = True
    peer_id = "replica"

    def __init__(self) -> None:
        self.sent: list[Any] = []

    def send(self, message: object) -> None:
        self.sent.append(message)

    send_later = send

    def close(self) -> None: ...


class Client:
    """A session in the cluster ``OLD`` that has declared a job and has one unanswered command."""

    def __init__(self) -> None:
        self.now, self.told = S, list[BaseException | None]()
        self.session = Session(ttl_ns=10 * S, clock=lambda: self.now, random_bytes=bytes)
        self.link = self.come_to(OLD)
        self.open(7)
        self.submit(b"job", declares=True)
        self.session.received(Answer(7, 1, 2, AnswerKind.VALUE, b""))
        self.submit(b"put")

    def come_to(self, cluster: bytes) -> Link:
        self.link = Link()
        self.session.received(Welcome(1, "replica", cluster, "replica", ()))
        self.session.link_up(self.link)
        return self.link

    def open(self, number: int) -> None:
        (opening,) = [message for message in self.link.sent if isinstance(message, Open)]
        self.session.received(Opened(opening.nonce, number, 1))
        self.session.received(Attached(number, 1))

    def submit(self, payload: bytes, *, declares: bool = False, waits: bool | None = None) -> None:
        done = lambda data, error: self.told.append(error)  # noqa: E731
        self.session.submit(
            payload, waits=waits, timeout_ns=None, plain_timeout_ns=100 * S, done=done, declares=declares
        )


@pytest.mark.parametrize("is_told_at_once", [True, False])
def test_a_session_of_a_cluster_without_data_resends_its_commands_to_the_new_one(is_told_at_once: bool) -> None:
    client = Client()
    if is_told_at_once:
        client.session.received(Moved(OLD, False))
    client.session.link_down()
    if is_told_at_once:
        client.now += 60 * S
        client.session.on_time()
        assert client.session.state is State.OPEN, "it holds nothing that could be lost"
    client.session.received(Moved(OLD, False))
    link = client.come_to(NEW)
    client.open(3)
    sent = [message for message in link.sent if isinstance(message, Submit)]
    assert [(message.session, message.payload) for message in sent] == [(3, b"job"), (3, b"put")]
    assert min(message.sequence for message in sent) > 2, "no sequence is used twice"
    client.session.received(Answer(3, sent[-1].sequence, 2, AnswerKind.VALUE, b""))
    assert client.told == [None, None]


def test_a_renewal_due_in_the_old_cluster_causes_no_busy_loop_after_a_move() -> None:
    client = Client()
    client.session.received(Moved(OLD, False))
    client.session.received(RenewNow())
    client.session.link_down()
    client.come_to(NEW)
    client.now += 20 * S
    client.session.on_time()
    assert client.session.next_deadline() > client.now, "otherwise whoever sleeps until then never sleeps"


def test_a_session_of_a_cluster_with_data_is_lost_at_once() -> None:
    client = Client()
    client.session.received(Moved(OLD, True))
    assert client.session.state is State.LOST
    assert isinstance(client.told[-1], errors.SessionLost) and client.told[-1].outcome == "unknown"


def test_a_session_closed_during_a_move_finishes_without_sending_anything() -> None:
    client, has_closed = Client(), list[bool]()
    client.session.received(Moved(OLD, False))
    client.session.link_down()
    client.session.close(lambda: has_closed.append(True))
    assert client.come_to(NEW).sent == [] and has_closed == [True]


def test_an_unrelated_cluster_gets_no_commands_of_the_session() -> None:
    """Two separate clusters exist, and the client has addresses of both."""
    client = Client()
    client.session.link_down()
    client.session.received(Moved(b"x" * 16, False))
    link = client.come_to(NEW)
    assert [type(message) for message in link.sent] == [Attach]


@pytest.mark.parametrize(("cluster", "payloads"), [(OLD, [b"ack", b"put"]), (NEW, [b"job", b"put"])])
def test_a_repeated_acknowledgement_is_sent_only_to_the_cluster_that_issued_its_token(cluster, payloads) -> None:
    client = Client()
    lost, client.session = client.session, Session(ttl_ns=10 * S, clock=lambda: client.now, random_bytes=bytes)
    client.session.follow(lost)
    failures = []
    client.session.submit(
        b"ack",
        waits=False,
        timeout_ns=100 * S,
        plain_timeout_ns=0,
        done=lambda data, error: failures.append(error.outcome),
        is_unwatched=True,
        names_token=True,
    )
    client.submit(b"put")
    client.come_to(cluster)
    client.open(3)
    assert [message.payload for message in client.link.sent if isinstance(message, Submit)] == payloads
    assert failures == ([] if cluster == OLD else ["not-applied"])


@pytest.mark.parametrize("is_greeted_before", [True, False])
@pytest.mark.parametrize(("cluster", "declared"), [(OLD, []), (NEW, [b"job"])])
def test_the_next_session_repeats_declarations_only_in_a_different_cluster(
    cluster: bytes, declared: list[bytes], is_greeted_before: bool
) -> None:
    """With ``is_greeted_before``, the next link's ``Welcome`` arrives before the session is lost."""
    client = Client()
    client.submit(b"tick", declares=True, waits=True)
    client.session.received(Answer(7, 3, 3, AnswerKind.VALUE, b""))
    lost = client.session
    if is_greeted_before:
        lost.received(Welcome(1, "replica", cluster, "replica", ()))
    lost.received(Moved(OLD, True))
    client.session = Session(ttl_ns=10 * S, clock=lambda: client.now, random_bytes=bytes)
    client.session.follow(lost)
    if is_greeted_before:
        client.link = Link()
        client.session.link_up(client.link)
    else:
        client.come_to(cluster)
    client.open(3)
    sent = [message.payload for message in client.link.sent if isinstance(message, Submit)]
    assert sent == declared
    client.session.received(Moved(cluster, True))
    assert client.session.state is State.LOST, "it knows whose session it is"
