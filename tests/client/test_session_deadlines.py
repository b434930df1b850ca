"""Tests a session's deadlines and wakeups step by step, on a manual clock."""

from __future__ import annotations

import pytest

from tauraft import errors
from tauraft.client.acknowledging import FEW_OUTSTANDING
from tauraft.client.session import Session, State
from tauraft.client.waiters import NEVER, SWEEP_DEADLINES
from tauraft.limits import ACKNOWLEDGE_BYTES
from tauraft.protocol import Alive, Answer, AnswerKind, Attached, Failed, KeepAlive, Opened, Submit

S = 1_000_000_000


class Link:
    is_local = True
    peer_id = "replica"

    def send(self, message: object) -> None:
        pass

    send_later = send

    def close(self) -> None:
        pass


def opened_session(now: list[int]) -> Session:
    session = Session(ttl_ns=10 * S, clock=lambda: now[0], random_bytes=bytes)
    session.link_up(Link())
    session.received(Opened(bytes(16), 7, 1))
    session.received(Attached(7, 1))
    return session


def test_an_open_session_is_woken_to_renew_before_its_deadline() -> None:
    now = [S]
    session = opened_session(now)
    assert now[0] < session.next_deadline() < session.deadline_ns


@pytest.mark.parametrize(("away_s", "keepalives"), [(4.9, 0), (5.1, 1), (7.0, 1), (8.4, 1), (9.6, 1)])
def test_a_keepalive_that_fell_due_without_a_link_is_sent_on_attaching(away_s: float, keepalives: int) -> None:
    now = [S]
    session = opened_session(now)
    session.link_down()
    back_ns = S + int(away_s * S)
    while session.next_deadline() <= back_ns:
        now[0] = session.next_deadline()
        session.on_time()
    now[0] = back_ns
    sent: list[object] = []
    link = Link()
    link.send = sent.append
    for _ in range(2):  # once it is confirmed, attaching again sends no other
        session.link_up(link)
        session.received(Attached(7, 1))
        assert [one for one in sent if isinstance(one, KeepAlive)] == [KeepAlive(7, 1)] * keepalives
        session.received(Alive(7, 1))
        session.link_down()


def test_a_session_that_opens_close_to_its_expiry_is_not_used() -> None:
    """A member that starts under load applies its log first, so it may answer ``Open`` late.

    If the client used that session, its first call would fail because the session is lost.
    """
    now = [S]
    session = Session(ttl_ns=10 * S, clock=lambda: now[0], random_bytes=bytes)
    session.link_up(Link())
    now[0] += 9 * S
    session.received(Opened(bytes(16), 7, 1))
    assert (session.state, session.id) == (State.OPENING, 0), "it asks for another one"


def test_a_lost_session_asks_for_no_more_wake_ups() -> None:
    """A lost session's deadline stays in the past. If it were reported, the timer task would spin at full speed."""
    now = [S]
    session = opened_session(now)
    now[0] = session.deadline_ns
    session.on_time()
    assert session.state is State.LOST
    assert session.deadline_ns <= now[0]
    assert session.next_deadline() == NEVER


def test_a_session_that_expires_during_an_outage_names_its_cause() -> None:
    now, raised = [S], []
    session = opened_session(now)
    session.received(Failed(0, 0, 0, errors.encode(errors.NoLeader("the disk is full"))))
    session.submit(b"", waits=True, timeout_ns=None, plain_timeout_ns=S, done=lambda _, error: raised.append(error))
    now[0] = session.deadline_ns
    session.on_time()
    [error] = raised
    assert isinstance(error, errors.SessionLost) and "renewed in time (the disk is full)" in str(error)
    with pytest.raises(errors.SessionLost, match="the disk is full"):
        session.submit(b"", waits=False, timeout_ns=None, plain_timeout_ns=S, done=lambda *_: None)
    successor = Session(ttl_ns=10 * S, clock=lambda: now[0], random_bytes=bytes)
    successor.follow(session)
    assert successor.why_not_served == ("", "the disk is full")


def test_a_queued_command_fails_at_once_if_a_full_disk_blocks_an_earlier_cancellation() -> None:
    now, raised = [S], []
    session = opened_session(now)
    first = session.submit(b"", waits=None, timeout_ns=None, plain_timeout_ns=S, done=lambda *_: None)
    session.abandon(first)
    session.submit(b"", waits=None, timeout_ns=None, plain_timeout_ns=S, done=lambda _, error: raised.append(error))
    session.received(Failed(0, 7, first.sequence, errors.encode(errors.Overloaded("too many commands"))))
    assert not raised
    session.received(Failed(0, 7, first.sequence, errors.encode(errors.Suspended("the disk is full"))))
    [error] = raised
    assert isinstance(error, errors.Suspended) and error.outcome == "not-applied"


def test_a_closed_session_asks_for_no_more_wake_ups() -> None:
    now = [S]
    session = opened_session(now)
    session.stop()
    assert session.next_deadline() == NEVER


@pytest.mark.parametrize("code", ["not-authorized", "invalid-command"])
@pytest.mark.parametrize("is_sent_again", [False, True])
def test_a_refusal_of_a_resent_command_has_an_unknown_outcome(is_sent_again: bool, code: str) -> None:
    """The first attempt may have been accepted by another replica, policy or version, so the outcome is unknown."""
    session = opened_session([S])
    told: list[BaseException | None] = []
    session.submit(
        b"", waits=False, timeout_ns=None, plain_timeout_ns=10 * S, done=lambda data, error: told.append(error)
    )
    if is_sent_again:
        session.link_down()
        session.link_up(Link())
        session.received(Attached(7, 1))
    session.received(Failed(0, 7, 1, errors.encode(errors.Refused(code, "you may not"))))
    (error,) = told
    assert isinstance(error, errors.Unavailable if is_sent_again else errors.Refused)
    assert error.outcome == ("unknown" if is_sent_again else "not-applied")
    assert "you may not" in str(error)


class Payload(bytes):
    """A command payload that counts its live instances."""

    alive = 0

    def __init__(self, data: bytes) -> None:
        Payload.alive += 1

    def __del__(self) -> None:
        Payload.alive -= 1


def submit_refused(session: Session, sequence: int) -> None:
    session.submit(
        Payload(b"x"), waits=False, timeout_ns=None, plain_timeout_ns=10 * S, done=lambda data, error: None
    )  # fmt: skip
    session.received(Failed(0, 7, sequence, errors.encode(errors.Refused("no", "no"))))


def test_answered_commands_are_freed_before_their_deadline() -> None:
    """Otherwise, 10,000 commands per second would keep 100,000 answered commands in memory."""
    session = opened_session([S])
    for sequence in range(1, 10 * SWEEP_DEADLINES):
        submit_refused(session, sequence)
    assert 0 < Payload.alive <= SWEEP_DEADLINES


def test_an_unanswered_command_times_out_among_many_answered_ones() -> None:
    now = [S]
    session = opened_session(now)
    told: list[BaseException | None] = []
    session.submit(
        b"", waits=False, timeout_ns=None, plain_timeout_ns=5 * S, done=lambda data, error: told.append(error)
    )
    for sequence in range(2, 3 * SWEEP_DEADLINES):
        submit_refused(session, sequence)
    now[0] += 5 * S
    session.on_time()
    (error,) = told
    assert isinstance(error, errors.Unavailable)


def test_large_answers_are_acknowledged_while_earlier_commands_still_wait() -> None:
    """Until an answer is acknowledged, every replica keeps it in memory and in its snapshots."""
    session, sent = opened_session([S]), []
    link = session._link
    assert link is not None
    link.send = sent.append  # type: ignore[method-assign]

    def submit(waits: bool) -> Submit:
        session.submit(b"", waits=waits, timeout_ns=None, plain_timeout_ns=10 * S, done=lambda data, error: None)
        assert isinstance(sent[-1], Submit)
        return sent[-1]

    waits = tuple(submit(waits=True).sequence for _ in range(FEW_OUTSTANDING))
    for _ in range(3):
        command = submit(waits=False)
        assert command.acked_below == 1, "the answers to the few before it weigh little"
        session.received(Answer(7, command.sequence, 1, AnswerKind.VALUE, bytes(ACKNOWLEDGE_BYTES // 3 + 1)))
    command = submit(waits=False)
    assert (command.acked_below, command.kept) == (command.sequence, waits)
    assert submit(waits=False).kept == ()
