"""The semaphore state machine, command by command."""

from __future__ import annotations

import pytest

from tauraft.errors import InvalidArgument, Mismatch, NotHolder
from tauraft.testing import MemoryCluster
from tauraft_plugins.semaphores.fsm import Semaphores
from tauraft_primitives.locks.messages import WouldWait
from tauraft_primitives.semaphores.messages import (
    AcquirePermits,
    GiveBackPermits,
    HoldsPermits,
    PermitsInfo,
    PermitsStanding,
    ReleasePermits,
    Resize,
)
from tests.primitives.harness import Harness, SessionOf


@pytest.fixture
def replica() -> Harness:
    return Harness(Semaphores)


def available(replica: Harness, name: str = "x") -> int:
    found = replica.query(PermitsInfo(name))
    assert found is not None
    return found.available


def test_permits_are_limited_and_granted_in_arrival_order(replica: Harness) -> None:
    sessions = [replica.open() for _ in range(4)]
    replies = [session.run(AcquirePermits("x", 2)) for session in sessions]
    assert [reply.is_done for reply in replies] == [True, True, False, False]
    sessions[1].run(ReleasePermits("x", replies[1].value.token))
    assert [reply.is_done for reply in replies] == [True, True, True, False]
    assert len({reply.value.token for reply in replies[:3]}) == 3


def test_a_request_for_many_permits_is_not_overtaken_by_a_smaller_one(replica: Harness) -> None:
    alice, bob, carol = (replica.open() for _ in range(3))
    first = alice.run(AcquirePermits("x", 3, 2))
    many = bob.run(AcquirePermits("x", 3, 3))
    one = carol.run(AcquirePermits("x", 3, 1))
    assert not many.is_done and not one.is_done, "a permit is free, and kept for who came first"
    alice.run(ReleasePermits("x", first.value.token))
    assert many.is_done and not one.is_done
    bob.withdraw(many)
    assert one.is_done


def test_a_request_for_more_permits_than_are_free_waits(replica: Harness) -> None:
    assert replica.open().run(AcquirePermits("s", 3, 2)).value
    assert not replica.open().run(AcquirePermits("s", 3, 2)).is_done


def admitted(session: SessionOf, *sizes: int) -> list[int]:
    """Ask for one permit with each size, without waiting. Return the tokens of the grants, and 0 for each refusal."""
    tokens = []
    for size in sizes:
        try:
            tokens.append(session.run(AcquirePermits("x", size, patience=0.0)).value.token)
        except WouldWait:
            tokens.append(0)
    return tokens


def most_holders(replica: Harness, size: int) -> int:
    session = replica.open()
    count = sum(map(bool, admitted(session, *[size] * 10)))
    session.end()
    return count


@pytest.mark.parametrize(
    ("sizes", "granted"),
    [
        ((4, 2, 4), [True, True, False]),  # a holder's size
        ((4, 4, 2, 4), [True, True, False, True]),  # the caller's size
    ],
)
def test_the_lowest_size_among_the_holders_and_the_caller_decides(
    replica: Harness, sizes: tuple[int, ...], granted: list[bool]
) -> None:
    assert list(map(bool, admitted(replica.open(), *sizes))) == granted


def test_a_higher_size_applies_once_the_holders_of_the_lower_one_have_left(replica: Harness) -> None:
    old, new = replica.open(), replica.open()
    admitted(old, 1)
    waiting = [new.run(AcquirePermits("x", 3)) for _ in range(4)]
    assert available(replica) == 0 and not waiting[0].is_done
    replica.restore()
    old.end()
    assert [reply.is_done for reply in waiting] == [True, True, True, False]


@pytest.mark.parametrize("waits", [False, True])
def test_a_request_from_level_7_keeps_its_size_at_level_8(waits: bool) -> None:
    replica = Harness(Semaphores, level=7)
    first, old, new = (replica.open() for _ in range(3))
    if waits:
        first.run(AcquirePermits("x", 2, 2))
    old.run(AcquirePermits("x", 2))
    replica.raise_level(8)
    waiting = [new.run(AcquirePermits("x", 5)) for _ in range(3)]
    first.end()
    assert [reply.is_done for reply in waiting] == [True, False, False]
    old.end()
    assert all(reply.is_done for reply in waiting)


def test_a_resize_to_a_lower_size_limits_all_callers_until_it_is_undone(replica: Harness) -> None:
    replica.open().run(Resize("x", 2, 5))
    assert [most_holders(replica, size) for size in (5, 2, 8, 1, 5)] == [2, 2, 2, 1, 2]
    replica.open().run(Resize("x", 5))
    assert [most_holders(replica, size) for size in (8, 5)] == [8, 5]


def test_a_resize_to_a_higher_size_ends_when_a_caller_passes_that_size(replica: Harness) -> None:
    replica.open().run(Resize("x", 6, 3))
    assert [most_holders(replica, size) for size in (3, 4, 3, 6, 3)] == [6, 4, 6, 6, 3]


def test_a_holders_own_size_counts_beside_a_lower_one_that_was_raised(replica: Harness) -> None:
    alice = replica.open()
    alice.run(Resize("x", 6, 2))
    assert list(map(bool, admitted(alice, 2, 3, 2, 2))) == [True, True, True, False]


def test_the_end_of_a_resize_refuses_a_waiter_that_no_longer_fits(replica: Harness) -> None:
    alice = replica.open()
    alice.run(Resize("x", 4, 2))
    admitted(alice, 2)
    many = alice.run(AcquirePermits("x", 2, 4))
    assert alice.run(AcquirePermits("x", 4)).is_done
    with pytest.raises(Mismatch):
        _ = many.value


@pytest.mark.parametrize(("latest", "of_the_handle"), [(2, 6), (6, 2)])
def test_a_resize_limits_the_highest_size_that_callers_pass(replica: Harness, latest: int, of_the_handle: int) -> None:
    most_holders(replica, latest)
    replica.open().run(Resize("x", 4, of_the_handle))
    assert [most_holders(replica, size) for size in (6, 2)] == [4, 2]


def test_below_level_8_another_number_of_permits_is_a_mismatch() -> None:
    replica = Harness(Semaphores, level=7)
    alice = replica.open()
    first = alice.run(AcquirePermits("x", 2))
    for permits, count in ((3, 1), (2, 3)):
        with pytest.raises(Mismatch):
            _ = alice.run(AcquirePermits("x", permits, count)).value
    alice.run(ReleasePermits("x", first.value.token))
    with pytest.raises(Mismatch):
        _ = alice.run(AcquirePermits("x", 3)).value
    for make in (lambda: AcquirePermits("x", 0), lambda: AcquirePermits("x", 1, 0), lambda: Resize("x", 0)):
        with pytest.raises(InvalidArgument):
            make()


def test_resize_admits_waiters_and_never_revokes_held_permits(replica: Harness) -> None:
    alice, bob, carol = (replica.open() for _ in range(3))
    first = alice.run(AcquirePermits("x", 1))
    second = bob.run(AcquirePermits("x", 1))
    carol.run(Resize("x", 3))
    assert second.is_done
    third = carol.run(AcquirePermits("x", 1, 1))
    assert third.is_done
    big = carol.run(AcquirePermits("x", 1, 3))
    carol.run(Resize("x", 2))
    with pytest.raises(Mismatch):
        _ = big.value
    assert available(replica) == -1
    assert replica.query(HoldsPermits("x", first.value.token))
    fourth = carol.run(AcquirePermits("x", 1))
    assert not fourth.is_done, "who knows it as it was made may go on using it, within what there is"
    alice.run(ReleasePermits("x", first.value.token))
    assert not fourth.is_done
    bob.run(ReleasePermits("x", second.value.token))
    assert fourth.is_done


def test_a_pool_may_be_sized_before_it_is_used(replica: Harness) -> None:
    replica.open().run(Resize("x", 2))
    assert available(replica) == 2


def test_give_back_frees_only_a_permit_of_the_same_session_and_makes_its_token_stale(replica: Harness) -> None:
    alice, bob = replica.open(), replica.open()
    first = alice.run(AcquirePermits("x", 1, attempt=4))
    with pytest.raises(WouldWait):
        _ = bob.run(AcquirePermits("x", 1, patience=0.0)).value
    waiting = bob.run(AcquirePermits("x", 1, attempt=4))
    standing = replica.query(PermitsStanding("x", bob.id, 4))
    assert standing is not None and standing.ahead == 0
    assert replica.query(PermitsStanding("x", alice.id, 4)) is None
    bob.run(GiveBackPermits("x", 4))
    assert replica.query(HoldsPermits("x", first.value.token))
    alice.run(GiveBackPermits("x", 4))
    assert waiting.is_done
    with pytest.raises(NotHolder):
        _ = alice.run(ReleasePermits("x", first.value.token)).value


def test_give_back_keeps_the_permits_of_the_sessions_other_attempts(replica: Harness) -> None:
    alice = replica.open()
    tokens = [alice.run(AcquirePermits("x", 3, attempt=attempt)).value.token for attempt in (1, 2, 3)]
    alice.run(GiveBackPermits("x", 2))
    assert [replica.query(HoldsPermits("x", token)) for token in tokens] == [True, False, True]


def test_a_lost_session_gives_all_its_permits_back(replica: Harness) -> None:
    alice, bob = replica.open(), replica.open()
    alice.run(AcquirePermits("x", 2))
    alice.run(AcquirePermits("x", 2))
    replies = [bob.run(AcquirePermits("x", 2)) for _ in range(2)]
    alice.end()
    assert all(reply.is_done for reply in replies)
    bob.end()
    assert available(replica) == 2
    assert [t.name for t in replica.fsm(Semaphores).tables() if len(t)] == [
        "tauraft.semaphores/pools",
        "tauraft.semaphores/idle",
    ]


@pytest.mark.parametrize(("level", "size"), [(6, 4), (7, 1)])
def test_a_resized_pool_outlasts_the_idle_ones_from_level_7_on(
    level: int, size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tauraft_plugins.semaphores.fsm.MAX_IDLE", 2)
    replica = Harness(Semaphores, level=level)
    alice = replica.open()
    alice.run(Resize("x", 1, 4))
    for name in "abcxabcx":
        alice.run(ReleasePermits(name, alice.run(AcquirePermits(name, 4)).value.token))
    assert available(replica) == size
    assert len(replica.fsm(Semaphores).pools) == 2


def test_the_handle_that_raised_a_size_does_not_end_that_resize() -> None:
    with MemoryCluster() as cluster:
        resizer = cluster.semaphore("x", 1)
        resizer.resize(3)
        with resizer.acquire(count=2):
            assert cluster.semaphore("x", 1).try_acquire() is not None


def test_a_higher_size_than_a_resize_allows_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    with MemoryCluster() as cluster:
        cluster.semaphore("x", 4).resize(2)
        cluster.semaphore("x", 8).try_acquire()
    assert "passed 8 permits for the semaphore 'x', but gets only 2" in caplog.text


def test_the_number_of_idle_pools_is_bounded(replica: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tauraft_plugins.semaphores.fsm.MAX_IDLE", 2)
    alice = replica.open()
    for name in "abcd":
        reply = alice.run(AcquirePermits(name, 1))
        if name != "a":
            alice.run(ReleasePermits(name, reply.value.token))
    assert list(replica.fsm(Semaphores).pools) == ["a", "c", "d"]
    assert replica.query(PermitsInfo("b")) is None
