"""Tests the order in which a session's holds are released when the session ends."""

from __future__ import annotations

import pytest

from tauraft.errors import SessionLost
from tauraft.fsm.holds import PORTION
from tauraft.server.state_machine import levels
from tauraft.server.state_machine.sessions.session_runner import MAX_WAITS_ENDED
from tauraft_plugins.barriers.cyclics import CyclicBarriers
from tauraft_plugins.barriers.doubles import DoubleBarriers
from tauraft_plugins.elections.fsm import Elections
from tauraft_plugins.groups.fsm import Groups
from tauraft_plugins.kv.fsm import KeyValue
from tauraft_plugins.locks.fsm import Locks
from tauraft_plugins.once.fsm import Once
from tauraft_plugins.partitions.fsm import Partitions
from tauraft_plugins.queues.fsm import Queues
from tauraft_plugins.rwlocks.fsm import RwLocks
from tauraft_plugins.semaphores.fsm import Semaphores
from tauraft_primitives.barriers.messages import Arrive
from tauraft_primitives.elections.messages import Campaign
from tauraft_primitives.groups.messages import Join
from tauraft_primitives.kv.messages import GrantLease, PutIf
from tauraft_primitives.locks.messages import Acquire
from tauraft_primitives.once.messages import Begin
from tauraft_primitives.partitions.messages import JoinWorkers, TakePartition
from tauraft_primitives.queues.messages import Enqueue, TakeItems
from tauraft_primitives.rwlocks.messages import AcquireRw
from tauraft_primitives.semaphores.messages import AcquirePermits
from tests.primitives.harness import Harness

pytestmark = pytest.mark.untimed


def test_session_end_releases_locks_claims_terms_barriers_and_partitions_in_order() -> None:
    # From level 7 on, a lost item is delivered by a later command (SAFETY 108), so its token would not show the order.
    replica = Harness(KeyValue, Partitions, CyclicBarriers, Elections, Queues, Locks, level=6)
    alice, bob, carol = (replica.open() for _ in range(3))
    for session in (alice, bob, carol):
        session.run(Arrive("c", 3, "shrink"))
    bob.run(Arrive("c", 3, "shrink"))
    acts = carol.run(Arrive("c", 3, "shrink", has_action=True))
    workers = [session.run(JoinWorkers("p", 1)).value for session in (alice, bob)]
    alice.run(TakePartition("p", workers[0]))
    works = bob.run(TakePartition("p", workers[1]))
    alice.run(Campaign("e"))
    alice.run(Enqueue("q", b"item"))
    alice.run(TakeItems("q", 1e6, 1, None, wait=False))
    alice.run(Acquire("l"))
    # Each waiter gets its own token, so the tokens show the order in which alice's holds were released.
    leads = bob.run(Campaign("e"))
    claims = bob.run(TakeItems("q", 1e6, 1, None, wait=True))
    holds = bob.run(Acquire("l"))
    before = replica.machine.applied_index
    alice.end()
    assert replica.machine.applied_index == before + 1
    tokens = [holds.value.token, claims.value[0].token, leads.value.token, acts.value.act, works.value.token]
    assert tokens == sorted(tokens) and len(set(tokens)) == 5


def test_unacknowledged_grants_are_withdrawn_in_teardown_order() -> None:
    replica = Harness(Elections, Locks)
    alice, bob = replica.open(), replica.open()
    unlearned = alice.run(Campaign("e")), alice.run(Acquire("l"))  # answered, and never acknowledged
    assert all(reply.is_done for reply in unlearned)
    leads, holds = bob.run(Campaign("e")), bob.run(Acquire("l"))
    alice.end()
    assert holds.value.token < leads.value.token


def test_bundled_state_machines_have_a_strict_teardown_order() -> None:
    places = [kind.teardown for kind in (Locks, Queues, Elections, DoubleBarriers, Groups, KeyValue)]
    assert places == sorted(set(places))


HELD = {
    "locks": (Locks, lambda n: Acquire(f"l{n}"), "by_session"),
    "permits": (Semaphores, lambda n: AcquirePermits(f"s{n}", 1), "by_session"),
    "read locks": (RwLocks, lambda n: AcquireRw(f"r{n}", "read"), "by_session"),
    "terms": (Elections, lambda n: Campaign(f"e{n}"), "by_session"),
    "members": (Groups, lambda n: Join("g", f"m{n}"), "by_session"),
    "turns": (Once, lambda n: Begin(f"o{n}"), "by_session"),
    "leases": (KeyValue, lambda n: GrantLease(1e6), "session_leases"),
    "attached keys": (KeyValue, lambda n: PutIf(f"k{n}", b"", attach=0), "attached"),
    "claims": (Queues, lambda n: TakeItems("q", 1e6, 1, None, wait=False), "by_session"),
}


@pytest.mark.slow
@pytest.mark.parametrize("what", HELD)
def test_a_large_session_is_released_in_batches_of_one_frame_each(what: str) -> None:
    kind, take, table = HELD[what]
    replica = Harness(kind)
    alice, bob = replica.open(), replica.open()
    if what == "claims":
        for _ in range(2 * PORTION + 50):
            bob.run(Enqueue("q", b""))
    for number in range(2 * PORTION + 50):
        assert alice.run(take(number)).is_done
    alice.learn()
    held = getattr(replica.fsm(kind), table)
    left = [len(held)]
    frames = replica.machine.change_log.end
    alice.end()
    while replica.machine.sessions.get(alice.id) is not None:
        left.append(len(held))
        assert replica.machine.change_log.end == frames + len(left) - 1
        replica.advance(0.01)
    left.append(len(held))
    assert left == [250, 150, 50, 0]


def test_unacknowledged_grants_are_withdrawn_in_batches_and_go_to_other_sessions() -> None:
    replica = Harness(Locks)
    alice, bob = replica.open(), replica.open()
    count = 2 * MAX_WAITS_ENDED + 1
    for number in range(count):
        assert alice.run(Acquire(f"l{number}", party=1)).is_done
    own = [alice.run(Acquire(f"l{number}", party=2)) for number in range(5)]
    others = [bob.run(Acquire(f"l{number}")) for number in range(count)]
    alice.end()
    granted = [0]
    while replica.machine.sessions.get(alice.id) is not None:
        replica.advance(0.01)
        granted.append(sum(wait.is_done for wait in others))
    assert granted == [0, MAX_WAITS_ENDED, 2 * MAX_WAITS_ENDED, count]
    assert not any(wait.is_done for wait in own)


def test_below_the_batching_level_a_session_is_released_in_one_step() -> None:
    replica = Harness(Locks, level=levels.ENDS_IN_PORTIONS - 1)
    alice = replica.open()
    for number in range(2 * PORTION):
        alice.run(Acquire(f"l{number}"))
    alice.end()
    assert not replica.fsm(Locks).holds and replica.machine.sessions.get(alice.id) is None


def test_a_session_that_is_ending_runs_nothing_and_survives_a_snapshot() -> None:
    replica = Harness(Locks)
    alice, bob = replica.open(), replica.open()
    for number in range(3 * PORTION):
        alice.run(Acquire(f"l{number}"))
    waits = [bob.run(Acquire(f"l{number}")) for number in (0, 3 * PORTION - 1)]
    alice.end()
    with pytest.raises(SessionLost):
        _ = alice.run(Acquire("another")).value
    replica.restore()
    alice.end()  # a duplicate Close
    replica.advance(1)
    assert all(wait.value.waited for wait in waits) and len(replica.fsm(Locks).holds) == 2
    assert replica.machine.sessions.get(alice.id) is None
