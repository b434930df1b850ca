"""Tests listing sessions, and that a session which an operator ends lasts until its deadline (SAFETY 71)."""

from __future__ import annotations

from hashlib import sha256

import pytest

from tauraft import errors
from tauraft.fsm.codecs.payloads import encode_message
from tauraft.keys import Rank
from tauraft.protocol.delegation import SESSION_GONE, OpenFor
from tauraft.protocol.operators import ListSessions, RevokeSession
from tauraft.protocol.system import EndRest, KeepAlive, Rest, Transaction
from tauraft.server.state_machine.sessions.session_runner import MAX_WAITS_ENDED
from tauraft_plugins.locks.fsm import Locks
from tauraft_primitives.locks.messages import Acquire, Info
from tests.primitives.harness import SECOND_NS, Harness, SessionOf
from tests.server.state_machine.sessions.delegated_callers import SECRET, Caller, code_of, holder


@pytest.fixture
def replica() -> Harness:
    return Harness(Locks)


@pytest.fixture
def operator(replica: Harness) -> SessionOf:
    return replica.open()


def assert_ends_after(replica: Harness, session_id: int, seconds: float) -> None:
    replica.advance(seconds - 0.001)
    assert replica.machine.sessions.get(session_id) is not None
    replica.advance(0.002)
    assert replica.machine.sessions.get(session_id) is None


def test_a_revoked_session_keeps_its_lock_exactly_until_its_deadline(replica: Harness, operator: SessionOf) -> None:
    victim = replica.open(ttl_s=10)
    victim.run(Acquire("lock"))
    replica.advance(3)
    replica.system(KeepAlive(((victim.id, 1),)))
    waiting = operator.run(Acquire("lock"))
    replica.advance(2)
    found = operator.run(RevokeSession(victim.id)).value
    assert found is not None
    assert (found.is_revoked, found.expires_in) == (True, 8)
    replica.restore()
    replica.advance(4)
    replica.system(KeepAlive(((victim.id, 2),)))
    replica.system(Rest("member", ((victim.id, 3, replica.machine.state.revision),)))
    operator.run(RevokeSession(victim.id))
    assert not waiting.is_done
    assert_ends_after(replica, victim.id, 4)
    assert holder(replica) == operator.id


def test_a_revoked_session_runs_no_command(replica: Harness, operator: SessionOf) -> None:
    victim = replica.open()
    operator.run(RevokeSession(victim.id))
    with pytest.raises(errors.SessionLost):
        _ = victim.run(Acquire("lock")).value
    assert holder(replica) is None


def test_a_revoked_session_leaves_its_queues_in_batches(replica: Harness, operator: SessionOf) -> None:
    victim = replica.open(ttl_s=10)
    operator.run(Acquire("lock"))
    for party in range(2 * MAX_WAITS_ENDED + 1):
        victim.run(Acquire("lock", party=party), wait_s=5)
    operator.run(RevokeSession(victim.id))
    assert len(replica.query(Info("lock")).waiters) == MAX_WAITS_ENDED + 1
    replica.advance(1)
    assert not replica.query(Info("lock")).waiters
    assert_ends_after(replica, victim.id, 9)


def test_a_revoked_resting_session_ends_after_exactly_one_ttl(replica: Harness, operator: SessionOf) -> None:
    victim = replica.open(ttl_s=10)
    replica.system(Rest("member", ((victim.id, 5, replica.machine.state.revision),)))
    replica.advance(60)
    operator.run(RevokeSession(victim.id))
    replica.system(EndRest(((victim.id, 5, 8 * SECOND_NS),)))
    assert_ends_after(replica, victim.id, 10)


def test_nothing_renews_a_revoked_detached_session(replica: Harness, operator: SessionOf) -> None:
    caller = Caller.open(operator, ttl_s=10)
    operator.run(Acquire("lock"))
    waiting = caller.run(operator, Acquire("lock"), "id", wait_s=60)
    Caller(rank=Rank.OPERATOR).run(operator, RevokeSession(caller.session))
    replica.restore()
    replica.advance(5)
    reopened = operator.run(OpenFor("http", Rank.CLIENT, sha256(SECRET).digest(), 10 * SECOND_NS, None))
    replies = waiting, reopened, caller.keep_alive(operator), caller.run(operator, Acquire("other"))
    assert [code_of(reply) for reply in replies] == [SESSION_GONE] * 4
    assert not replica.query(Info("lock")).waiters
    assert_ends_after(replica, caller.session, 5)


def test_a_caller_frees_the_locks_of_its_revoked_session_by_closing_it(replica: Harness, operator: SessionOf) -> None:
    caller = Caller.open(operator)
    caller.run(operator, Acquire("lock"))
    operator.run(RevokeSession(caller.session))
    Caller(caller.session, b"x" * 32).close(operator)
    assert holder(replica) == caller.session
    caller.close(operator)
    assert holder(replica) is None


def test_a_transaction_cannot_revoke_a_session(replica: Harness, operator: SessionOf) -> None:
    victim = replica.open()
    with pytest.raises(errors.TauraftError):
        _ = operator.run(Transaction((encode_message(RevokeSession(victim.id)),))).value
    assert victim.run(Acquire("lock")).value.token


def test_sessions_are_listed_in_pages_oldest_first(replica: Harness, operator: SessionOf) -> None:
    caller, last = Caller.open(operator), replica.open()
    first = replica.query(ListSessions(0, 2))
    assert [one.id for one in first.sessions] == [operator.id, caller.session]
    assert (first.sessions[1].peer_id, first.sessions[1].host, first.sessions[1].rank) == ("http", "", "client")
    assert first.after is not None
    rest = replica.query(ListSessions(first.after, 1))
    assert ([one.id for one in rest.sessions], rest.after) == ([last.id], None)
