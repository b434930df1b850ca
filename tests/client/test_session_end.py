"""Tests step by step when a session ends, and what its close waits for."""

from __future__ import annotations

from tauraft import errors
from tauraft.client.session import State
from tauraft.protocol import Attached, Close, Gone, Submit
from tests.client.manual_session import TTL_NS, ManualSession


def test_an_unconfirmed_close_ends_when_the_session_expires() -> None:
    client, closed = ManualSession().open(), []
    client.session.close(lambda: closed.append(True))
    client.advance(TTL_NS // 2)
    assert not closed
    client.advance(TTL_NS // 2)
    assert closed == [True]


def test_the_end_of_another_session_is_ignored() -> None:
    client = ManualSession().open(session_id=7)
    client.session.received(Gone(6))
    assert client.session.state is State.OPEN


def test_close_is_sent_as_soon_as_the_last_acknowledgement_is_confirmed() -> None:
    client = ManualSession().open()
    client.answer(client.submit().sequence)
    client.session.close(lambda: None)
    assert not client.sent(Close)
    client.answer(client.sent(Submit)[-1].sequence)
    assert client.sent(Close)


def test_close_does_not_wait_for_the_unsent_commands_that_it_has_failed() -> None:
    client = ManualSession().open()
    client.session.link_down()
    client.submit()
    client.session.close(lambda: None)
    client.session.link_up(client)
    client.session.received(Attached(client.session.id, 1))
    assert client.sent(Close) and not client.sent(Submit)


def test_closing_a_session_that_never_opened_fails_its_background_commands() -> None:
    client = ManualSession()
    client.submit(is_unwatched=True)
    client.session.close(lambda: None)
    [error] = client.errors
    assert isinstance(error, errors.AlreadyClosed) and error.outcome == "not-applied"
