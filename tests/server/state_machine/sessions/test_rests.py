"""What ``Rest`` and ``EndRest`` do to a session's deadline, in whichever order they arrive (SAFETY 48)."""

from __future__ import annotations

import pytest

from tauraft.keys import Rank
from tauraft.limits import REST_NS
from tauraft.protocol.system import EndRest, KeepAlive, Rest
from tauraft.server.state_machine.sessions.store import Session
from tests.primitives.harness import SECOND_NS, Harness, SessionOf
from tests.server.state_machine.desk_plugin import Desk, Note, Take

TTL_S = 10


@pytest.fixture
def desk() -> Harness:
    return Harness(Desk)


def resting(desk: Harness, serial: int = 5) -> SessionOf:
    session = desk.open(ttl_s=TTL_S)
    desk.system(Rest("member", ((session.id, serial, desk.machine.state.revision),)))
    return session


def assert_ends_after(desk: Harness, session: SessionOf, seconds: float) -> None:
    desk.advance(seconds - 0.001)
    assert desk.machine.sessions.get(session.id) is not None
    desk.advance(0.002)
    assert desk.machine.sessions.get(session.id) is None


def test_a_resting_session_expires_after_the_rest_plus_its_ttl(desk: Harness) -> None:
    session = resting(desk)
    assert desk.machine.only_renewed
    desk.restore()
    assert_ends_after(desk, session, TTL_S + REST_NS / SECOND_NS)


def test_a_session_does_not_rest_if_anything_happened_since_its_member_checked(desk: Harness) -> None:
    session, revision = desk.open(ttl_s=TTL_S), desk.machine.state.revision
    session.run(Take())
    desk.system(Rest("member", ((session.id, 1, revision),)))
    assert_ends_after(desk, session, TTL_S)


@pytest.mark.parametrize("has_ended", [False, True])
def test_a_command_gives_a_resting_session_exactly_its_ttl(desk: Harness, has_ended: bool) -> None:
    session = resting(desk)
    desk.advance(60)
    if has_ended:
        desk.system(EndRest(((session.id, 5, 8 * SECOND_NS),)))
    desk.restore()
    session.run(Take())
    assert_ends_after(desk, session, TTL_S)


def test_a_delayed_command_or_keepalive_does_not_keep_the_next_command_from_renewing(desk: Harness) -> None:
    session = resting(desk)
    session.run(Note("delayed"))
    desk.system(KeepAlive(((session.id, 4),)))
    desk.advance(5)
    session.run(Take())
    assert_ends_after(desk, session, TTL_S)


def test_commands_stop_renewing_a_session_once_a_keepalive_ends_its_rest(desk: Harness) -> None:
    session = resting(desk)
    desk.system(KeepAlive(((session.id, 6),)))
    desk.advance(4)
    session.run(Take())
    assert_ends_after(desk, session, TTL_S - 4)


def test_the_end_of_a_rest_leaves_the_remainder_of_the_ttl(desk: Harness) -> None:
    session = resting(desk)
    desk.system(EndRest(((session.id, 5, 7 * SECOND_NS),)))
    assert_ends_after(desk, session, TTL_S - 7)


def test_a_delayed_end_of_a_rest_does_not_shorten_a_hold(desk: Harness) -> None:
    session = resting(desk)
    session.run(Take())
    desk.system(EndRest(((session.id, 5, 7 * SECOND_NS),)))
    assert_ends_after(desk, session, TTL_S)


def test_a_duplicate_of_the_keepalive_that_began_a_rest_does_not_end_it(desk: Harness) -> None:
    session = resting(desk)
    desk.system(KeepAlive(((session.id, 5),)))
    assert_ends_after(desk, session, TTL_S + REST_NS / SECOND_NS)


def test_stale_messages_of_an_earlier_rest_do_not_end_a_later_rest(desk: Harness) -> None:
    session = resting(desk)
    desk.system(EndRest(((session.id, 4, 7 * SECOND_NS),)))
    desk.system(KeepAlive(((session.id, 4),)))
    assert_ends_after(desk, session, TTL_S + REST_NS / SECOND_NS)


@pytest.mark.parametrize("rank", [Rank.MEMBER, Rank.CLIENT])
@pytest.mark.parametrize("rest", [None, ("member", 5)])
def test_a_rest_and_a_rank_survive_encoding(rank: Rank, rest: tuple[str, int] | None) -> None:
    session = Session(1, b"nonce", b"hash", 10, 20, "peer", "host", 7, None, "", rank, rest)
    decoded = Session.decode(session.encode())
    assert (decoded.rank, decoded.rest) == (rank, rest)
