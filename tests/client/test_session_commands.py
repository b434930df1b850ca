"""Tests step by step what a session sends for its commands, and when."""

from __future__ import annotations

import pytest

from tauraft import errors
from tauraft.client.session import GRACE_NS
from tauraft.limits import SECOND_NS
from tauraft.protocol import AnswerKind, Ask, KeepAlive, Moved, Response, Submit, Withdraw
from tauraft.protocol.acknowledged import ACKNOWLEDGEMENT
from tests.client.manual_session import TTL_NS, ManualSession
from tests.counting import lines_of


def payloads(client: ManualSession) -> list[bytes]:
    return [message.payload for message in client.sent(Submit)]


def test_only_a_command_that_may_wait_passes_its_timeout_to_the_cluster() -> None:
    client = ManualSession().open()
    for waits in (True, None, False):
        client.submit(waits=waits, timeout_ns=SECOND_NS)
    assert [message.wait_ns for message in client.sent(Submit)] == [SECOND_NS + GRACE_NS, SECOND_NS + GRACE_NS, 0]


@pytest.mark.parametrize(("timeout_ns", "expected"), [(None, errors.Unavailable), (10 * SECOND_NS, errors.WaitTimeout)])
def test_a_withdrawn_command_raises_wait_timeout_only_if_it_has_a_timeout(timeout_ns, expected) -> None:
    client = ManualSession().open()
    command = client.submit(waits=None, timeout_ns=timeout_ns)
    client.advance(10 * SECOND_NS)
    client.answer(command.sequence, AnswerKind.WITHDRAWN)
    [error] = client.errors
    assert type(error) is expected and error.outcome == "not-applied"


@pytest.mark.parametrize("waits", [True, None])
@pytest.mark.parametrize(("delay_ns", "expected"), [(0, errors.WaitTimeout), (10 * SECOND_NS, errors.Unavailable)])
def test_a_try_raises_wait_timeout_only_if_the_cluster_has_turned_it_down(waits, delay_ns, expected) -> None:
    """A claim that was still behind overdue timers must not report an empty queue."""
    client = ManualSession().open()
    command = client.submit(waits=waits, timeout_ns=0)
    client.advance(delay_ns)
    client.answer(command.sequence, AnswerKind.WITHDRAWN)
    [error] = client.errors
    assert type(error) is expected and error.outcome == "not-applied"


def test_a_command_without_a_timeout_may_still_wait_after_a_slow_background_command() -> None:
    client = ManualSession().open()
    background = client.submit(b"background", is_unwatched=True)
    client.submit(b"claim", waits=None)
    client.advance(10 * SECOND_NS)
    client.answer(background.sequence)
    assert [message.wait_ns for message in client.sent(Submit) if message.payload == b"claim"] == [0]


def test_a_finished_command_that_cannot_wait_is_not_withdrawn_when_its_caller_is_interrupted() -> None:
    client = ManualSession().open()
    command = client.submit(waits=False)
    client.answer(command.sequence)
    client.session.abandon(command)
    assert not client.sent(Withdraw)


def test_a_grant_is_not_withdrawn_after_its_separate_acknowledgement() -> None:
    """The cluster would never answer that withdrawal, and every later command would wait for it."""
    client = ManualSession().open()
    command = client.submit(b"acquire", waits=True)
    client.answer(command.sequence)
    client.session.taken(command)
    client.advance(SECOND_NS)
    assert payloads(client) == [b"acquire", ACKNOWLEDGEMENT]
    client.session.abandon(command)
    assert not client.sent(Withdraw)


def test_an_answer_is_acknowledged_although_the_engine_always_has_posted_calls() -> None:
    client = ManualSession(is_followed=lambda: True).open()
    client.answer(client.submit(b"put").sequence)
    client.advance(SECOND_NS)
    assert payloads(client) == [b"put", ACKNOWLEDGEMENT]


def behind_background_commands(count: int) -> ManualSession:
    client = ManualSession().open()
    for number in range(count):
        client.submit(b"background %d" % number, is_unwatched=True)
    client.submit(b"later", timeout_ns=SECOND_NS)
    return client


def test_a_command_is_sent_at_once_behind_a_background_command() -> None:
    assert payloads(behind_background_commands(1)) == [b"background 0", b"later"]


@pytest.mark.parametrize("count", [1, 3])
def test_a_timeout_behind_background_commands_names_them_as_the_cause(
    count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tauraft.client.order.MAX_AHEAD", 0)
    client = behind_background_commands(count)
    client.advance(SECOND_NS)
    [error] = client.errors
    assert isinstance(error, errors.Unavailable) and "wait for earlier background commands" in str(error)


def test_an_answered_query_does_not_wake_the_session_at_its_timeout() -> None:
    client = ManualSession().open()
    idle_until_ns = client.session.next_deadline()
    client.session.ask(b"", consistency="stale", timeout_ns=SECOND_NS, done=lambda *_: None)
    client.session.received(Response(client.sent(Ask)[0].request, 1, b""))
    assert client.session.next_deadline() == idle_until_ns


def move_to_another_cluster(client: ManualSession) -> None:
    client.session.received(Moved(b"c", had_data=False))
    client.session.link_down()
    client.open(session_id=8, cluster_id=b"other")


def test_a_session_that_has_moved_to_another_cluster_is_renewed_there() -> None:
    client = ManualSession().open()
    move_to_another_cluster(client)
    client.advance(TTL_NS // 2)
    assert [message.session for message in client.sent(KeepAlive)] == [8]


def test_only_the_newest_declarations_are_repeated_in_another_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tauraft.client.declared.MAX_DECLARED", 2)
    client = ManualSession().open()
    for payload in (b"a", b"b", b"a", b"c"):
        client.answer(client.submit(payload, declares=True).sequence)
    move_to_another_cluster(client)
    assert [message.payload for message in client.sent(Submit) if message.session == 8] == [b"a", b"c"]


def test_a_command_costs_no_more_after_many_earlier_ones() -> None:
    client = ManualSession().open()
    costs = [lines_of(lambda: client.answer(client.submit().sequence)) for _ in range(200)]
    assert costs[-1] < 2 * costs[0]
