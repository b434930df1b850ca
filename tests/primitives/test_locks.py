"""The lock state machine, command by command."""

from __future__ import annotations

import time
from collections.abc import Iterable

import pytest

from tauraft.errors import Deadlock, InvalidArgument, InvalidCommand, NotHolder
from tauraft.fsm.holds import QueuePosition
from tauraft.types import Owner
from tauraft_plugins.locks.fsm import Locks
from tauraft_primitives.locks.messages import (
    LOCKS,
    Acquire,
    AcquireAll,
    AskStanding,
    AwaitEnd,
    AwaitRecall,
    Break,
    ExplainLock,
    GiveBack,
    Grant,
    HoldEnds,
    Holds,
    Info,
    ListLocks,
    Release,
    Renew,
    WouldWait,
)
from tests.primitives.harness import Harness, Reply, SessionOf


@pytest.fixture
def replica() -> Harness:
    return Harness(Locks)


def take(session: SessionOf, *names: str, **options: object) -> list[Reply[Grant]]:
    return [session.run(Acquire(name, **options)) for name in names]  # type: ignore[arg-type]


def tokens(replies: Iterable[Reply[Grant]]) -> list[int]:
    return [reply.value.token for reply in replies]


# ---- one lock ----


def test_a_lock_has_one_holder_and_serves_waiters_in_order(replica: Harness) -> None:
    sessions = [replica.open() for _ in range(4)]
    replies = [session.run(Acquire("x")) for session in sessions]
    assert [reply.is_done for reply in replies] == [True, False, False, False]
    for place in range(3):
        sessions[place].run(Release("x", replies[place].value.token))
        assert [reply.is_done for reply in replies] == [n <= place + 1 for n in range(4)]
    assert tokens(replies) == sorted(set(tokens(replies)))


def test_higher_priority_is_served_first(replica: Harness) -> None:
    holder, low, high, other_high = (replica.open() for _ in range(4))
    (first,) = take(holder, "x")
    (waits_low,) = take(low, "x", priority=0)
    (waits_high,) = take(high, "x", priority=5)
    (also_high,) = take(other_high, "x", priority=5)
    holder.run(Release("x", first.value.token))
    assert waits_high.is_done and not also_high.is_done and not waits_low.is_done
    high.run(Release("x", waits_high.value.token))
    assert also_high.is_done and not waits_low.is_done


def test_a_break_does_not_visit_the_other_locks_of_the_session(replica: Harness) -> None:
    alice, operator = replica.open(), replica.open()
    first, second, *_ = tokens(take(alice, *"abcdefghijklmnopqrst"))
    operator.run(Break("a", "stuck"))
    alice.run(Release("a", first))
    before = sum(table.visited for table in replica.fsm(Locks).tables())
    recall = alice.run(AwaitRecall(()))
    operator.run(Break("b", "stuck"))
    assert recall.value == (second,)
    assert sum(table.visited for table in replica.fsm(Locks).tables()) == before + 1


def test_a_lock_that_was_broken_at_level_4_is_still_recalled_at_level_5() -> None:
    replica = Harness(Locks, level=4)
    alice, operator = replica.open(), replica.open()
    (token,) = tokens(take(alice, "x"))
    operator.run(Break("x", "stuck"))
    replica.raise_level(5)
    assert alice.run(AwaitRecall(())).value == (token,)
    take(operator, "y")
    operator.run(Break("y", "stuck"))
    assert alice.run(AwaitRecall(())).value == (token,)


def test_a_hand_over_is_one_commit(replica: Harness) -> None:
    alice, bob = replica.open(), replica.open()
    (first,) = take(alice, "x")
    (second,) = take(bob, "x")
    before = replica.machine.applied_index
    alice.run(Release("x", first.value.token))
    assert replica.machine.applied_index == before + 1
    assert second.value.waited and not first.value.waited


def test_the_locks_of_a_lost_session_go_to_their_waiters_with_distinct_tokens(replica: Harness) -> None:
    alice, bob, carol = (replica.open() for _ in range(3))
    take(alice, "x", "y")
    (of_bob,) = take(bob, "x")
    (of_carol,) = take(carol, "y")
    alice.end()
    assert of_bob.value.token != of_carol.value.token
    bob.run(Release("x", of_bob.value.token))
    assert replica.fsm(Locks).is_held(of_carol.value.token)
    assert not replica.fsm(Locks).is_held(of_bob.value.token)


def test_a_non_blocking_acquire_fails_at_once_and_leaves_no_waiter(replica: Harness) -> None:
    alice, bob = replica.open(), replica.open()
    take(alice, "x")
    before = replica.machine.applied_index
    with pytest.raises(WouldWait):
        _ = bob.run(Acquire("x", patience=0.0)).value
    assert replica.machine.applied_index == before + 1
    assert not replica.query(Info("x")).waiters


def test_release_and_renewal_with_an_old_token_change_nothing(replica: Harness) -> None:
    alice = replica.open()
    (first,) = take(alice, "x")
    alice.run(Release("x", first.value.token))
    (second,) = take(alice, "x")
    for command in (Release("x", first.value.token), Renew("x", first.value.token), Release("y", second.value.token)):
        with pytest.raises(NotHolder):
            _ = alice.run(command).value
    assert replica.query(Holds("x", second.value.token))


def test_a_token_holds_only_its_own_lock_for_its_own_session(replica: Harness) -> None:
    alice, bob = replica.open(), replica.open()
    token, _ = tokens(take(alice, "x", "y", ttl=10.0))
    assert not replica.query(Holds("y", token))
    for command in (Release("x", token), Renew("x", token)):
        with pytest.raises(NotHolder):
            _ = bob.run(command).value
    assert replica.query(Holds("x", token))


@pytest.mark.parametrize("is_same_session", [False, True])
def test_withdrawing_an_expired_grant_does_not_free_the_next_hold(replica: Harness, is_same_session: bool) -> None:
    alice = replica.open()
    (expired,) = take(alice, "x", ttl=1.0)
    replica.advance(1)
    (token,) = tokens(take(alice if is_same_session else replica.open(), "x"))
    alice.withdraw(expired)
    assert replica.query(Holds("x", token))


def test_a_ttl_expires_by_cluster_time_and_a_renewal_restarts_it(replica: Harness) -> None:
    alice, bob = replica.open(), replica.open()
    (first,) = take(alice, "x", ttl=10.0)
    (second,) = take(bob, "x")
    replica.advance(9)
    alice.run(Renew("x", first.value.token))
    replica.advance(9)
    assert not second.is_done
    replica.advance(2)
    assert second.is_done
    with pytest.raises(NotHolder):
        _ = alice.run(Renew("x", first.value.token)).value


def test_sessions_cannot_send_timer_commands(replica: Harness) -> None:
    alice = replica.open()
    (first,) = take(alice, "x", ttl=10.0)
    with pytest.raises(InvalidCommand):
        _ = alice.run(HoldEnds("x", first.value.token)).value


@pytest.mark.parametrize("how", ["ttl", "session"])
def test_a_lost_lock_is_not_granted_during_its_lock_delay(replica: Harness, how: str) -> None:
    alice, bob = replica.open(), replica.open()
    take(alice, "x", ttl=10.0 if how == "ttl" else None, lock_delay=5.0)
    (second,) = take(bob, "x")
    if how == "ttl":
        replica.advance(10)
    else:
        alice.end()
    replica.advance(4.9)
    assert not second.is_done
    assert "during its lock_delay" in replica.query(ExplainLock("x")).ends
    with pytest.raises(WouldWait):
        _ = bob.run(Acquire("x", patience=0.0, party=1)).value
    replica.advance(0.2)
    assert second.is_done


def test_a_clean_release_skips_the_lock_delay(replica: Harness) -> None:
    alice, bob = replica.open(), replica.open()
    (first,) = take(alice, "x", lock_delay=5.0)
    (second,) = take(bob, "x")
    alice.run(Release("x", first.value.token))
    assert second.is_done


def test_give_back_releases_a_lock_by_session_and_attempt_without_a_token(replica: Harness) -> None:
    alice, bob = replica.open(), replica.open()
    alice.run(Acquire("x", attempt=7))
    bob.run(GiveBack(("x",), 7))
    alice.run(GiveBack(("x",), 6))
    assert replica.query(Info("x")).token is not None
    alice.run(GiveBack(("x", "y"), 7))
    assert replica.query(Info("x")).token is None


def test_a_break_records_its_reason_operator_and_holder(replica: Harness) -> None:
    alice, bob = replica.open(), replica.open()
    (first,) = take(alice, "x", who=Owner(host="host1", label="worker"))
    assert bob.run(Break("x", "it hangs", Owner(0, "peer", "host2", 12, "operator"))).value == first.value.token
    assert bob.run(Break("x", "again")).value == first.value.token, "it is broken already: the first reason stays"
    alice.run(Release("x", first.value.token))
    assert bob.run(Break("x", "again")).value is None
    told = replica.query(Info("x")).last_break
    assert told is not None
    assert (told.reason, told.by.label, told.by.session, told.holder.label, told.token) == (
        "it hangs", "operator", bob.id, "worker", first.value.token,
    )  # fmt: skip
    with pytest.raises(InvalidArgument):
        Break("x", "")


def test_a_break_with_a_token_does_not_break_a_later_hold(replica: Harness) -> None:
    alice, bob = replica.open(), replica.open()
    seen = alice.run(Acquire("x")).value.token
    alice.run(Release("x", seen))
    assert bob.run(Break("x", "it hangs", token=seen)).value is None
    now = bob.run(Acquire("x")).value.token
    with pytest.raises(NotHolder, match="now has another holder"):
        _ = alice.run(Break("x", "it hangs", token=seen)).value
    assert alice.run(Break("x", "it hangs", token=now)).value == now


def test_the_records_of_breaks_are_bounded(replica: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tauraft_plugins.locks.fsm.MAX_BREAKS", 3)
    alice = replica.open()
    for name in ("a", "b", "b", "c", "d"):
        (hold,) = take(alice, name)
        alice.run(Break(name, "test"))
        alice.run(Release(name, hold.value.token))
    assert list(replica.fsm(Locks).breaks) == ["b", "c", "d"]
    assert len(replica.fsm(Locks).broken) == 3


def test_a_broken_lock_is_recalled_and_handed_over_after_its_release(replica: Harness) -> None:
    alice, bob, operator = (replica.open() for _ in range(3))
    (held,) = take(alice, "x")
    (other,) = take(alice, "y")
    token = held.value.token
    listens = alice.run(AwaitRecall(()))
    waits = bob.run(Acquire("x"))
    operator.run(Break("x", "it hangs"))
    assert listens.value == (token,)
    assert not waits.is_done
    assert not replica.query(Holds("x", token)), "what it fences is refused from now on"
    assert replica.query(ExplainLock("x")).ends.startswith("it was broken")
    assert replica.query(Holds("y", other.value.token))
    with pytest.raises(NotHolder):
        alice.run(Renew("x", token)).value  # noqa: B018
    again = alice.run(AwaitRecall((token,)))
    assert not again.is_done
    operator.run(Break("y", "that too"))
    assert again.value == (token, other.value.token)
    alice.run(Release("x", token))
    assert waits.value.token > token


@pytest.mark.parametrize("ttl", [None, 5.0])
def test_a_broken_lock_of_an_unreachable_holder_is_freed_only_after_a_ttl(replica: Harness, ttl: float | None) -> None:
    alice, bob = replica.open(ttl_s=10), replica.open(ttl_s=1000)
    take(alice, "x", ttl=ttl)
    waits = bob.run(Acquire("x"))
    bob.run(Break("x", "its host is gone"))
    replica.advance(4)
    assert not waits.is_done
    replica.advance(7)
    assert waits.is_done


def test_await_recall_replaces_the_previous_listener_and_reports_earlier_breaks(replica: Harness) -> None:
    alice, bob = replica.open(), replica.open()
    (held,) = take(alice, "x")
    first = alice.run(AwaitRecall(()))
    second = alice.run(AwaitRecall(()))
    assert first.value == ()
    alice.withdraw(second)
    assert not replica.fsm(Locks).listeners
    bob.run(Break("x", "it hangs"))
    assert alice.run(AwaitRecall(())).value == (held.value.token,)


def test_await_end_is_answered_when_the_hold_ends(replica: Harness) -> None:
    alice = replica.open()
    (first,) = take(alice, "x")
    told, gives_up = alice.run(AwaitEnd("x", first.value.token)), alice.run(AwaitEnd("x", first.value.token))
    alice.withdraw(gives_up)
    assert not told.is_done
    alice.run(Release("x", first.value.token))
    assert told.is_done
    assert alice.run(AwaitEnd("x", first.value.token)).is_done, "it has ended already"
    assert not replica.fsm(Locks).watchers


def test_lock_queries_report_the_holder_waiters_and_queue_position(replica: Harness) -> None:
    alice, bob, carol = (replica.open() for _ in range(3))
    (first,) = take(alice, "x", ttl=30.0, renews=True, reason="backfill", who=Owner(0, "", "host2", 812, "worker-3"))
    take(alice, "y")
    take(bob, "x", attempt=1, reason="deploy")
    take(carol, "x", attempt=1)
    info = replica.query(Info("x"))
    assert (info.token, info.reason) == (first.value.token, "backfill")
    assert info.holder is not None and (info.holder.label, info.holder.pid) == ("worker-3", 812)
    assert [owner.session for owner in info.waiters] == [bob.id, carol.id]
    assert [found.name for found in replica.query(ListLocks())] == ["x", "y"]
    assert [found.name for found in replica.query(ListLocks("x"))] == ["y"]
    assert [found.name for found in replica.query(ListLocks("", 1))] == ["x"]
    standing = replica.query(AskStanding("x", carol.id, 1))
    assert standing is not None and standing.ahead == 1 and standing.reason == "backfill"
    assert replica.query(AskStanding("x", carol.id, 2)) is None
    told = replica.query(ExplainLock("x"))
    assert told.ttl == 30.0 and told.expires is not None and "renewed before" in told.ends
    assert [wait.reason for wait in told.waits] == ["deploy", None]
    assert replica.query(ExplainLock("nothing")).ends == "nobody holds it"


@pytest.mark.parametrize("clean", [True, False])
def test_no_rows_or_timers_remain_after_all_holds_and_waits_end(replica: Harness, clean: bool) -> None:
    alice, bob = replica.open(), replica.open()
    held = take(alice, "x", "y", ttl=10.0)
    waiting = [bob.run(Acquire("x")), bob.run(AcquireAll(("x", "y")))]
    if clean:
        for reply in waiting:
            bob.withdraw(reply)
        for name, reply in zip("xy", held, strict=True):
            alice.run(Release(name, reply.value.token))
    else:
        bob.end()
        alice.end()
    assert [table.name for table in replica.fsm(Locks).tables() if len(table)] == []
    assert not [row for row in replica.machine.system.timers.values() if row.fsm == LOCKS]


# ---- several locks at once ----


def test_lock_all_takes_all_or_none(replica: Harness) -> None:
    alice, bob = replica.open(), replica.open()
    (of_alice,) = take(alice, "b")
    both = bob.run(AcquireAll(("a", "b")))
    assert not both.is_done
    assert replica.query(Info("a")).token is None
    alice.run(Release("b", of_alice.value.token))
    assert len(set(both.value.tokens)) == 2
    assert all(replica.query(Holds(name, token)) for name, token in zip("ab", both.value.tokens, strict=True))


def test_lock_all_does_not_starve(replica: Harness) -> None:
    alice, bob, carol, dave = (replica.open() for _ in range(4))
    (of_alice,) = take(alice, "b")
    both = bob.run(AcquireAll(("a", "b")))
    (later,) = take(carol, "a")
    (later_b,) = take(dave, "b")
    assert not later.is_done, "a is kept for the one that came before"
    alice.run(Release("b", of_alice.value.token))
    assert both.is_done and not later.is_done and not later_b.is_done
    bob.run(Release("a", both.value.tokens[0]))
    assert later.is_done and not later_b.is_done


def test_lock_all_does_not_take_a_lock_that_is_reserved_for_an_earlier_request(replica: Harness) -> None:
    alice, bob, carol = (replica.open() for _ in range(3))
    (token,) = tokens(take(alice, "c"))
    earlier, later = bob.run(AcquireAll(("b", "c"))), carol.run(AcquireAll(("a", "b")))
    alice.run(Release("c", token))
    assert earlier.is_done and not later.is_done


@pytest.mark.parametrize("level", [3, 4])
def test_a_higher_priority_takes_a_reserved_lock_at_once_from_level_4_on(level: int) -> None:
    replica = Harness(Locks, level=level)
    take(replica.open(), "b")
    replica.open().run(AcquireAll(("a", "b")))
    assert replica.open().run(Acquire("a", priority=1)).is_done == (level == 4)


def test_the_position_behind_a_reservation_names_no_holder_and_no_delay(replica: Harness) -> None:
    alice, bob, carol = (replica.open() for _ in range(3))
    take(alice, "b")
    bob.run(AcquireAll(("a", "b")))
    take(carol, "a", attempt=1)
    assert replica.query(AskStanding("a", carol.id, 1)) == QueuePosition(None, None, None, 1)


def test_withdrawing_a_partly_released_lock_all_frees_the_remaining_locks(replica: Harness) -> None:
    alice = replica.open()
    both = alice.run(AcquireAll(("a", "b")))
    alice.run(Release("a", both.value.tokens[0]))
    alice.withdraw(both)
    assert replica.query(ListLocks()) == ()


def test_lock_all_in_different_orders_does_not_deadlock(replica: Harness) -> None:
    holder, alice, bob = (replica.open() for _ in range(3))
    held = take(holder, "a", "b", "c")
    first = alice.run(AcquireAll(("c", "a")))
    second = bob.run(AcquireAll(("a", "b", "c")))
    for name, reply in zip("abc", held, strict=True):
        holder.run(Release(name, reply.value.token))
    assert first.is_done and not second.is_done
    for name, token in zip("ca", first.value.tokens, strict=True):
        alice.run(Release(name, token))
    assert second.is_done


def test_a_withdrawn_lock_all_unblocks_the_waiters_behind_it(replica: Harness) -> None:
    alice, bob, carol = (replica.open() for _ in range(3))
    take(alice, "b")
    both = bob.run(AcquireAll(("a", "b")))
    (of_carol,) = take(carol, "a")
    bob.withdraw(both)
    assert of_carol.is_done


def test_a_holder_that_blocks_lock_all_may_overtake_it(replica: Harness) -> None:
    alice, bob = replica.open(), replica.open()
    (held,) = take(alice, "b")
    both = bob.run(AcquireAll(("a", "b")))
    (nested,) = take(alice, "a")
    assert nested.is_done, "lock_all cannot go on before alice does"
    assert not both.is_done
    alice.run(Release("a", nested.value.token))
    alice.run(Release("b", held.value.token))
    assert both.is_done


def test_a_waiter_that_blocks_lock_all_indirectly_may_overtake_it(replica: Harness) -> None:
    alice, bob, carol = (replica.open() for _ in range(3))
    take(alice, "c")
    take(bob, "d")
    all_of_it = carol.run(AcquireAll(("a", "c")))
    (of_bob,) = take(bob, "a")
    assert not of_bob.is_done
    take(alice, "d")  # now carol waits for alice, alice for bob, and bob for carol
    assert of_bob.is_done
    assert not all_of_it.is_done


def test_a_holder_that_blocks_lock_all_overtakes_it_when_the_lock_is_freed_later(replica: Harness) -> None:
    alice, bob, dave = (replica.open() for _ in range(3))
    (of_dave,) = take(dave, "a")
    take(alice, "b")
    both = bob.run(AcquireAll(("a", "b")))
    (nested,) = take(alice, "a")
    dave.run(Release("a", of_dave.value.token))
    assert nested.is_done and not both.is_done


def test_a_request_overtakes_lock_all_only_if_all_of_its_locks_are_free(replica: Harness) -> None:
    alice, bob, carol = (replica.open() for _ in range(3))
    take(alice, "b")
    (token,) = tokens(take(carol, "c"))
    bob.run(AcquireAll(("a", "b")))
    with pytest.raises(Deadlock):
        _ = alice.run(AcquireAll(("a", "c"))).value
    assert replica.query(Info("c")).token == token


def test_a_non_blocking_acquire_gets_a_free_lock_while_others_wait_for_another(replica: Harness) -> None:
    for _ in range(2):
        take(replica.open(), "a")
    assert replica.open().run(Acquire("b", patience=0.0)).value.token


def test_lock_all_requires_a_tuple_of_distinct_non_empty_names() -> None:
    for names in ((), ("a", "a"), ("",)):
        with pytest.raises(InvalidArgument):
            AcquireAll(names)
    with pytest.raises(TypeError):
        AcquireAll(["a"])  # type: ignore[arg-type]


# ---- deadlock ----


def test_the_youngest_waiter_of_a_cycle_gets_deadlock(replica: Harness) -> None:
    alice, bob, carol = (replica.open() for _ in range(3))
    take(alice, "a")
    (of_bob,) = take(bob, "b")
    take(carol, "c")
    (first,) = take(alice, "b")
    (second,) = take(bob, "c")
    (third,) = take(carol, "a")
    with pytest.raises(Deadlock) as told:
        _ = third.value
    assert set(told.value.cycle) == {"a", "b", "c"}
    assert not first.is_done and not second.is_done
    carol.end()
    assert second.is_done
    bob.run(Release("b", of_bob.value.token))
    assert first.is_done


def test_waiting_for_an_own_lock_without_a_timeout_is_a_deadlock(replica: Harness) -> None:
    alice = replica.open()
    take(alice, "a")
    with pytest.raises(Deadlock) as told:
        _ = alice.run(Acquire("a")).value
    assert told.value.cycle == ("a",)
    assert not alice.run(Acquire("a", patience=5.0)).is_done, "a time-out is not for ever"


def test_deadlock_detection_distinguishes_the_threads_of_a_session(replica: Harness) -> None:
    alice, bob = replica.open(), replica.open()
    take(alice, "a", party=1)
    take(bob, "b", party=1)
    (first,) = take(alice, "b", party=2)
    (second,) = take(bob, "a", party=2)
    assert not first.is_done and not second.is_done
    with pytest.raises(Deadlock):
        _ = (take(bob, "a", party=1) + take(alice, "b", party=1))[1].value


def test_a_cycle_through_an_expiring_hold_is_not_a_deadlock(replica: Harness) -> None:
    alice, bob = replica.open(), replica.open()
    take(alice, "a", ttl=10.0)
    take(bob, "b")
    (first,) = take(alice, "b")
    (second,) = take(bob, "a")
    assert not first.is_done and not second.is_done
    replica.advance(10)
    assert second.is_done


def test_a_cycle_through_a_renewed_ttl_hold_is_a_deadlock(replica: Harness) -> None:
    alice, bob = replica.open(), replica.open()
    take(alice, "a", ttl=10.0, renews=True)
    take(bob, "b")
    take(alice, "b")
    with pytest.raises(Deadlock):
        _ = take(bob, "a")[0].value


def test_a_cycle_through_lock_all_is_a_deadlock(replica: Harness) -> None:
    alice, bob = replica.open(), replica.open()
    take(alice, "a")
    take(bob, "b")
    both = bob.run(AcquireAll(("a", "c")))
    (nested,) = take(alice, "b")
    with pytest.raises(Deadlock):
        _ = nested.value
    assert not both.is_done


def test_a_cycle_closed_by_a_grant_is_found(replica: Harness) -> None:
    """A party waits for two locks. When it is granted one of them, that grant creates the cycle."""
    alice, bob, carol = (replica.open() for _ in range(3))
    (of_carol,) = take(carol, "a")
    take(bob, "b")
    (first,) = take(alice, "a")
    (also,) = take(alice, "b")
    (second,) = take(bob, "a")
    assert not second.is_done
    carol.run(Release("a", of_carol.value.token))
    assert first.is_done and not also.is_done
    with pytest.raises(Deadlock):
        _ = second.value


def test_a_lock_all_that_is_refused_for_a_deadlock_gives_up_its_reservations(replica: Harness) -> None:
    alice, bob, carol, dave = (replica.open() for _ in range(4))
    (token,) = tokens(take(carol, "a"))
    take(bob, "b")
    take(alice, "a", "b")
    refused = bob.run(AcquireAll(("a", "c")))
    (behind,) = take(dave, "c")
    assert not behind.is_done
    carol.run(Release("a", token))
    with pytest.raises(Deadlock):
        _ = refused.value
    assert behind.value.waited


# ---- scaling ----


def hand_over_ns(waiters: int) -> float:
    """Return the nanoseconds that a handover takes with this many waiters. The minimum of 40 filters out noise."""
    replica = Harness(Locks)
    sessions = [replica.open() for _ in range(20)]
    holder = replica.open()
    token = holder.run(Acquire("x")).value.token
    replies = [sessions[n % 20].run(Acquire("x", party=n + 1)) for n in range(waiters)]
    best = float("inf")
    for place in range(40):
        started = time.perf_counter_ns()
        holder.run(Release("x", token))
        best = min(best, time.perf_counter_ns() - started)
        token = replies[place].value.token
        holder = sessions[place % 20]
    return best


@pytest.mark.slow
def test_a_hand_over_among_ten_thousand_waiters_costs_little_more_than_among_a_hundred() -> None:
    few, many = hand_over_ns(100), hand_over_ns(10_000)
    assert many < 4 * few, f"{few} ns with 100 waiters, {many} ns with 10,000"


def test_the_longest_wait_is_measured(replica: Harness) -> None:
    holder, *others = [replica.open() for _ in range(3)]
    (grant,) = take(holder, "x")
    assert replica.measured("tauraft_lock_wait_seconds") == {(): 0.0}
    for other in others:
        take(other, "x")
        replica.advance(3)
    assert replica.measured("tauraft_lock_wait_seconds") == {(): 6.0}
    assert replica.measured("tauraft_lock_waiters") == {(): 2.0}
    holder.run(Release("x", grant.value.token))
    assert replica.measured("tauraft_lock_wait_seconds") == {(): 3.0}
