"""Tests step by step when a session ends, and what its close waits for."""

from __future__ import annotations

from tests.client.manual_session import TTL_NS, ManualSession


def test_an_unconfirmed_close_ends_when_the_session_expires() -> None:
    client, closed = ManualSession().open(), []
    client.session.close(lambda: closed.append(True))
    client.advance(TTL_NS // 2)
    assert not closed
    client.advance(TTL_NS // 2)
    assert closed == [True]
