"""Tests that a session is over at its deadline, and gives back everything even if that takes several entries."""

from __future__ import annotations

from hashlib import sha256

import pytest

from tauraft.errors import SessionLost
from tauraft.fsm.holds import PORTION
from tauraft.protocol.delegation import SESSION_GONE
from tauraft.protocol.operators import ListSessions, RevokeSession
from tauraft.protocol.system import Close, Open
from tauraft.server.state_machine import MAX_FIRED_PER_ENTRY
from tauraft.server.state_machine.sessions.session_runner import MAX_WAITS_ENDED
from tauraft_plugins.locks.fsm import Locks
from tauraft_primitives.locks.messages import Acquire, AcquireAll, ListLocks
from tests.primitives.harness import SECOND_NS, Harness
from tests.server.state_machine.desk_plugin import Desk, Later, Lines, Note
from tests.server.state_machine.sessions.delegated_callers import Caller, code_of


@pytest.fixture
def replica() -> Harness:
    return Harness(Desk, Locks)


def reach_deadline_behind_other_timers(replica: Harness) -> None:
    """Let 10 s pass, so that the next entry has too many timers to expire the sessions with that TTL."""
    replica.open().run(Later(5, "note", MAX_FIRED_PER_ENTRY))
    replica.now_ns += 10 * SECOND_NS


def test_a_command_at_the_deadline_does_not_run_although_the_expiry_timer_lags(replica: Harness) -> None:
    alice = replica.open(ttl_s=10)
    reach_deadline_behind_other_timers(replica)
    with pytest.raises(SessionLost):
        _ = alice.run(Note("late")).value
    assert "late" not in replica.query(Lines())


def test_a_detached_session_is_not_renewed_at_its_deadline_although_the_expiry_timer_lags(replica: Harness) -> None:
    gateway = replica.open()
    caller = Caller.open(gateway, ttl_s=10)
    reach_deadline_behind_other_timers(replica)
    assert code_of(caller.keep_alive(gateway)) == SESSION_GONE


@pytest.mark.parametrize("is_detached", [False, True])
def test_a_withdrawal_at_the_deadline_does_not_turn_a_loss_into_a_release(replica: Harness, is_detached: bool) -> None:
    sender, acquire = replica.open(ttl_s=100 if is_detached else 10), Acquire("x", lock_delay=5)
    grant = Caller.open(sender, ttl_s=10).run(sender, acquire) if is_detached else sender.run(acquire)
    waiting = replica.open().run(Acquire("x"))
    reach_deadline_behind_other_timers(replica)
    sender.withdraw(grant)
    replica.advance(4)
    assert not waiting.is_done
    replica.advance(2)
    assert waiting.value.waited


def test_a_gateway_can_withdraw_a_grant_whose_session_has_ended(replica: Harness) -> None:
    gateway = replica.open()
    caller = Caller.open(gateway)
    grant = caller.run(gateway, Acquire("x"))
    caller.close(gateway)
    gateway.withdraw(grant)
    assert grant.is_withdrawn


@pytest.mark.parametrize(("count", "left"), [(MAX_WAITS_ENDED, 0), (MAX_WAITS_ENDED + 1, 1)])
def test_one_entry_undoes_one_batch_of_unacknowledged_grants(replica: Harness, count: int, left: int) -> None:
    alice = replica.open()
    for number in range(count):
        alice.run(Acquire(str(number)))
    revision = replica.machine.state.revision
    alice.end()
    assert replica.machine.state.revision == revision + 1
    assert len(replica.query(ListLocks())) == len(replica.query(ListSessions(0, 10)).sessions) == left
    replica.advance(1)
    assert replica.query(ListLocks()) == replica.query(ListSessions(0, 10)).sessions == ()


def test_a_session_that_ends_in_batches_acquires_nothing_and_leaves_no_lock_or_timer(replica: Harness) -> None:
    alice = replica.open()
    alice.run(AcquireAll(tuple(map(str, range(PORTION + 1)))))
    alice.learn()
    for number in range(MAX_WAITS_ENDED + 1):
        alice.run(Acquire(f"unacknowledged/{number}"))
    waiting = alice.run(Acquire("unacknowledged/0", party=1), wait_s=60)
    alice.end()
    for _ in range(3):
        with pytest.raises(SessionLost):
            _ = alice.run(Acquire("late")).value
        replica.advance(0.01)
    assert not waiting.is_done
    assert replica.query(ListLocks()) == replica.query(ListSessions(0, 10)).sessions == ()
    assert replica.machine.state.timers.next_deadline_ns() is None


@pytest.mark.parametrize("is_revoked", [False, True])
def test_a_client_can_resume_only_its_own_session_and_only_while_it_lasts(replica: Harness, is_revoked: bool) -> None:
    replica.system(Open(b"nonce", sha256(b"secret").digest(), SECOND_NS, "peer", "host", 1, None))
    (session,), may_attach = replica.query(ListSessions(0, 10)).sessions, replica.machine.sessions.may_attach
    assert may_attach(session.id, b"secret", "peer")
    assert not may_attach(session.id, b"other", "peer")
    assert not may_attach(session.id, b"secret", "other")
    if is_revoked:
        replica.open().run(RevokeSession(session.id))
    else:
        replica.system(Close(session.id))
    assert not may_attach(session.id, b"secret", "peer")
    with pytest.raises(SessionLost):
        replica.machine.answers.stored(session.id, 1)
