"""Tests the queue state machine command by command: who gets an item, when it is redelivered, and how it ends."""

from __future__ import annotations

from collections import Counter as Tally
from collections.abc import Sequence
from random import Random
from typing import Any

import pytest

from tauraft import errors
from tauraft.fsm.tables import Table
from tauraft.protocol import AnswerKind
from tauraft.protocol.system import Transaction
from tauraft.server.state_machine.change_log import RevisionChanges
from tauraft.types import QueueStats
from tauraft_plugins.fencing.fsm import HOLDERS, Fencing
from tauraft_plugins.kv.fsm import KeyValue
from tauraft_plugins.queues import fsm
from tauraft_plugins.queues.fsm import Queues
from tauraft_primitives.fencing.messages import CheckHold
from tauraft_primitives.kv.messages import Get, Put
from tauraft_primitives.locks.messages import Acquire
from tauraft_primitives.queues.messages import (
    Ack,
    AckedBy,
    Bury,
    Claimed,
    ClaimedFrom,
    Dead,
    Declare,
    Due,
    Enqueue,
    Extend,
    GiveBack,
    Item,
    Length,
    Nack,
    Pause,
    Peek,
    Pop,
    Purge,
    Redrive,
    Stats,
    TakeItems,
)
from tests.primitives.harness import Harness, SessionOf
from tests.primitives.queue_commands import claim, claim_bodies, put, state_of, wait_for_claim

pytestmark = pytest.mark.untimed


@pytest.fixture
def replica() -> Harness:
    return Harness(Queues)


def stats(session: SessionOf, queue: str = "q") -> QueueStats:
    return session.run(Stats(queue)).value


def dead(replica: Harness, queue: str = "q") -> list[tuple[str, str | None]]:
    return [(item.id, item.reason) for item in replica.query(Dead(queue, 100)).items]


# ---- order ----


def test_items_are_claimed_by_priority_then_in_put_order(replica: Harness) -> None:
    alice = replica.open()
    for body, priority in (("a", 0), ("b", 5), ("c", 0), ("d", -1), ("e", 5)):
        put(alice, body, priority=priority)
    assert claim_bodies(alice) == ["b", "e", "a", "c", "d"]


def test_an_item_is_claimed_by_one_at_a_time(replica: Harness) -> None:
    alice, bob = replica.open(), replica.open()
    put(alice, "a")
    put(alice, "b")
    first, second = claim(alice), claim(bob)
    assert first is not None and second is not None
    assert (first.body, second.body) == (b"a", b"b")
    assert claim(bob) is None


def test_queues_do_not_see_each_others_items(replica: Harness) -> None:
    alice = replica.open()
    put(alice, "a", queue="one", id="same")
    assert put(alice, "b", queue="two", id="same").duplicate is False
    assert claim_bodies(alice, "two") == ["b"]
    assert claim_bodies(alice, "one\0") == []
    assert claim_bodies(alice, "one") == ["a"]


def test_a_returned_item_keeps_its_place(replica: Harness) -> None:
    alice = replica.open()
    for body in "abc":
        put(alice, body)
    first = claim(alice)
    assert first is not None
    alice.run(Nack(first.token))
    assert claim_bodies(alice) == ["a", "b", "c"]


# ---- claims, tokens, time ----


def test_an_acknowledged_item_is_gone_and_its_body_with_it(replica: Harness) -> None:
    alice = replica.open()
    put(alice, id="i")
    job = claim(alice)
    assert job is not None
    assert alice.run(Ack(job.token)).value is None
    assert replica.query(Length("q")) == 0
    assert state_of(replica, "i") == "acked"
    assert len(replica.fsm(Queues).contents) == 0
    with pytest.raises(errors.StaleClaim):
        _ = alice.run(Ack(job.token)).value


def test_an_expired_claim_is_redelivered_by_cluster_time(replica: Harness) -> None:
    alice, bob = replica.open(), replica.open()
    put(alice, "a")
    put(alice, "b")
    job = claim(alice, visibility=10)
    assert job is not None
    replica.advance(9.9)
    assert stats(alice).claimed == 1
    replica.advance(0.1)
    again = claim(bob)
    assert again is not None
    assert (again.body, again.attempts) == (b"a", 2)
    assert again.token > job.token


@pytest.mark.parametrize(
    "end",
    [lambda t: Ack(t), lambda t: Nack(t), lambda t: Bury(t, "bad"), lambda t: GiveBack(t)],
    ids=lambda e: str(e(0)),
)
def test_an_expired_claim_cannot_settle_or_extend_its_redelivered_item(replica: Harness, end: Any) -> None:
    alice, bob = replica.open(), replica.open()
    put(alice, "a")
    old = claim(alice, visibility=5)
    assert old is not None
    replica.advance(5)
    new = claim(bob)
    assert new is not None
    with pytest.raises(errors.StaleClaim):
        _ = alice.run(end(old.token)).value
    assert alice.run(Extend((old.token,), 30)).value == ()
    assert bob.run(Ack(new.token)).value is None


def test_extend_restarts_the_visibility_timeout(replica: Harness) -> None:
    alice = replica.open()
    put(alice)
    job = claim(alice, visibility=10)
    assert job is not None
    replica.advance(8)
    assert alice.run(Extend((job.token,), 10)).value == (job.token,)
    replica.advance(9)
    assert stats(alice).claimed == 1
    replica.advance(1)
    assert stats(alice) == QueueStats(1, 0, 0, 0, 18.0)


def test_a_claim_is_over_at_its_deadline_even_while_timers_lag_behind(replica: Harness) -> None:
    alice = replica.open()
    for _ in range(3):
        alice.run(Transaction(tuple(replica.registry.encode(Enqueue("q", b"")) for _ in range(200))))
    jobs = alice.run(TakeItems("q", visibility=5, count=600)).value
    replica.now_ns += 5_000_000_000
    assert alice.run(Extend((jobs[-1].token,), 5)).value == ()
    with pytest.raises(errors.StaleClaim):
        _ = alice.run(Ack(jobs[-1].token)).value


def test_every_claim_has_a_token_of_its_own_and_it_fences(replica: Harness) -> None:
    alice, bob = replica.open(), replica.open()
    for _ in range(4):
        put(alice)
    tokens = [item.token for item in alice.run(TakeItems("q", count=3)).value]
    waiting = [wait_for_claim(bob), wait_for_claim(bob), wait_for_claim(bob)]
    tokens.append(waiting[0].value[0].token)
    alice.end()  # alice's three items are released in one revision, and two go to the waiting claimers
    replica.renew(bob)
    tokens += [reply.value[0].token for reply in waiting[1:]]
    assert tokens == sorted(set(tokens))
    held = replica.fsm(Queues).is_held
    assert [held(token) for token in tokens] == [False, False, False, True, True, True]
    bob.run(Ack(tokens[-1]))
    assert not held(tokens[-1])


def test_the_claims_of_a_lost_session_return_at_once(replica: Harness) -> None:
    alice, bob = replica.open(), replica.open()
    put(alice, "a")
    put(alice, "b")
    claim(alice, visibility=1_000)
    waiting = wait_for_claim(bob, count=1)
    assert waiting.value[0].body == b"b"
    second = wait_for_claim(bob)
    assert not second.is_done
    alice.end()
    assert replica.query(Peek("q")).body == b"a"
    replica.renew(bob)
    assert (second.value[0].body, second.value[0].attempts) == (b"a", 2)


def test_claimed_from_names_the_queues_of_current_claims_and_any_queue_for_a_future_token(replica: Harness) -> None:
    alice = replica.open()
    put(alice)
    (job,) = alice.run(TakeItems("q")).value
    assert [replica.query(ClaimedFrom((job.token + step,))) for step in (-1, 0, 1)] == [(), ("q",), ("",)]


def test_acked_by_names_a_claim_only_after_its_acknowledgement(replica: Harness) -> None:
    alice = replica.open()
    assert replica.query(AckedBy("q", "i")) is None
    put(alice, id="i")
    (job,) = alice.run(TakeItems("q")).value
    assert replica.query(AckedBy("q", "i")) is None
    alice.run(Ack(job.token))
    assert replica.query(AckedBy("q", "i")) == job.token


def test_only_a_snooze_replaces_the_previous_snooze_in_an_items_history(replica: Harness) -> None:
    alice = replica.open()
    put(alice)
    for snooze in (True, True, False, True):
        alice.run(Nack(alice.run(TakeItems("q")).value[0].token, snooze=snooze))
    item = replica.query(Peek("q"))
    assert item is not None and item.history == ("snoozed", "nack", "snoozed")


# ---- waiting ----


def test_a_put_wakes_one_claimer_first_come_first_served(replica: Harness) -> None:
    alice, bob, carol = replica.open(), replica.open(), replica.open()
    first, second = wait_for_claim(bob), wait_for_claim(carol)
    put(alice, "a")
    assert first.value[0].body == b"a"
    assert not second.is_done
    put(alice, "b")
    assert second.value[0].body == b"b"
    assert len(replica.fsm(Queues).waiters) == len(replica.fsm(Queues).wanted) == 0


def test_claimers_of_any_item_and_of_a_group_are_served_in_one_order(replica: Harness) -> None:
    alice, bob = replica.open(), replica.open()
    waiting = [wait_for_claim(bob, groups=groups) for groups in (("g",), None, ("h", "g"), None)]
    for body in "1234":
        put(alice, body, group="g")
        job = next(reply for reply in waiting if reply.is_done and reply.value[0].body == body.encode())
        alice.run(Ack(job.value[0].token))
    assert [reply.value[0].body for reply in waiting] == [b"1", b"2", b"3", b"4"]


def test_items_that_return_together_are_redelivered_by_priority(replica: Harness) -> None:
    alice, bob, carol = replica.open(), replica.open(), replica.open()
    put(alice, "low")
    put(alice, "high", priority=1)
    alice.run(TakeItems("q", count=2))
    first, second = wait_for_claim(bob), wait_for_claim(carol)
    alice.end()
    replica.renew(carol, bob)
    assert [first.value[0].body, second.value[0].body] == [b"high", b"low"]


def test_a_withdrawn_or_timed_out_wait_leaves_nothing_claimed(replica: Harness) -> None:
    alice, bob = replica.open(), replica.open()
    waiting = wait_for_claim(bob, groups=("a", "b", "a"))
    bob.withdraw(waiting)
    patient = bob.run(TakeItems("q", wait=True), wait_s=2)
    replica.advance(3)
    assert waiting.is_withdrawn and patient.is_withdrawn
    assert len(replica.fsm(Queues).waiters) == len(replica.fsm(Queues).wanted) == 0
    put(alice)
    assert stats(alice).ready == 1


def test_a_withdrawn_claim_returns_its_items_without_counting_an_attempt(replica: Harness) -> None:
    alice, bob, carol = replica.open(), replica.open(), replica.open()
    at_once = bob.run(TakeItems("q", count=5))
    bob.withdraw(at_once)
    put(alice, "a")
    put(alice, "b")
    taken = bob.run(TakeItems("q", count=2))
    bob.run(Ack(taken.value[0].token))
    late = wait_for_claim(carol)
    bob.withdraw(taken)
    assert (late.value[0].body, late.value[0].attempts) == (b"b", 1)
    carol.withdraw(late)
    again = claim(alice)
    assert again is not None
    assert again.attempts == 1


def test_withdrawing_a_claim_keeps_the_sessions_other_claims(replica: Harness) -> None:
    alice, bob = replica.open(), replica.open()
    put(alice, "in progress")
    put(alice, "withdrawn")
    claim(alice)
    alice.withdraw(alice.run(TakeItems("q")))
    assert claim_bodies(bob) == ["withdrawn"]


def test_an_item_keeps_its_delay_when_it_becomes_the_first_of_its_group(replica: Harness) -> None:
    alice = replica.open()
    put(alice, "first", group="g")
    put(alice, "delayed", group="g", delay=10)
    first = claim(alice)
    assert first is not None
    alice.run(Ack(first.token))
    assert claim_bodies(alice) == []
    replica.advance(10)
    assert claim_bodies(alice) == ["delayed"]


def test_a_claim_given_back_does_not_count_as_an_attempt(replica: Harness) -> None:
    alice = replica.open()
    put(alice)
    for _ in range(3):
        job = claim(alice)
        assert job is not None and job.attempts == 1
        alice.run(GiveBack(job.token))


def test_a_session_that_ends_while_it_waits_is_given_nothing(replica: Harness) -> None:
    alice, bob = replica.open(), replica.open()
    put(alice)
    bob.run(TakeItems("q"))
    wait_for_claim(bob)
    bob.end()
    assert stats(alice) == QueueStats(1, 0, 0, 0, 0.0)
    assert len(replica.fsm(Queues).waiters) == 0


def test_a_batch_claim_waits_only_for_the_first_item(replica: Harness) -> None:
    alice, bob = replica.open(), replica.open()
    waiting = wait_for_claim(bob, count=3)
    put(alice, "a")
    assert [item.body for item in waiting.value] == [b"a"]
    put(alice, "b")
    put(alice, "c")
    assert claim_bodies(bob, count=3) == ["b", "c"]


def test_an_answer_holds_only_as_many_bodies_as_fit(replica: Harness) -> None:
    alice = replica.open()
    for _ in range(6):
        put(alice, "x" * (1 << 20))
    assert len(alice.run(TakeItems("q", count=6)).value) == 4
    assert stats(alice).ready == 2


def test_a_wait_inside_a_transaction_is_refused(replica: Harness) -> None:
    alice = replica.open()
    reply = alice.run(Transaction((replica.registry.encode(TakeItems("q", wait=True)),)))
    with pytest.raises(errors.InvalidCommand):
        _ = reply.value
    assert len(replica.fsm(Queues).waiters) == 0


# ---- delays and ttl ----


def test_a_delayed_item_cannot_be_claimed_before_its_delay_ends(replica: Harness) -> None:
    alice, bob = replica.open(), replica.open()
    put(alice, "late", delay=10)
    put(alice, "now")
    assert stats(alice) == QueueStats(1, 1, 0, 0, 0.0)
    assert claim_bodies(alice) == ["now"]
    waiting = wait_for_claim(bob)
    replica.advance(9.9)
    assert not waiting.is_done
    replica.advance(0.1)
    assert waiting.value[0].body == b"late"


def test_a_nack_with_a_delay_hides_the_item_for_so_long(replica: Harness) -> None:
    alice = replica.open()
    put(alice, "a")
    job = claim(alice)
    assert job is not None
    alice.run(Nack(job.token, 5.0, "not yet"))
    replica.advance(4.9)
    assert claim(alice) is None
    replica.advance(0.1)
    again = claim(alice)
    assert again is not None
    assert again.attempts == 2


def test_an_unclaimed_item_expires_after_its_ttl(replica: Harness) -> None:
    alice = replica.open()
    put(alice, id="waits", ttl=10)
    put(alice, id="later", ttl=10, delay=20)
    replica.advance(10)
    assert (state_of(replica, "waits"), state_of(replica, "later")) == ("expired", "expired")
    assert stats(alice) == QueueStats(0, 0, 0, 0, None)
    assert replica.machine.state.timers.next_deadline_ns() is not None  # the session's timer
    assert len(replica.machine.system.timers) == 1


def test_a_claimed_item_expires_only_when_it_returns(replica: Harness) -> None:
    alice = replica.open()
    put(alice, id="done", ttl=10)
    put(alice, id="returned", ttl=10)
    done, returned = alice.run(TakeItems("q", count=2)).value
    replica.advance(11)
    assert stats(alice).claimed == 2
    alice.run(Ack(done.token))
    alice.run(Nack(returned.token))
    assert (state_of(replica, "done"), state_of(replica, "returned")) == ("acked", "expired")


def test_an_acknowledged_item_leaves_no_timer(replica: Harness) -> None:
    alice = replica.open()
    put(alice, ttl=100)
    job = claim(alice)
    assert job is not None
    alice.run(Ack(job.token))
    assert len(replica.machine.system.timers) == 1  # the session's timer


@pytest.mark.parametrize(("seconds", "left"), [(4, 1), (5, 0)])
def test_a_returned_item_stays_only_before_the_end_of_its_ttl(replica: Harness, seconds: int, left: int) -> None:
    alice = replica.open()
    put(alice, ttl=5)
    (job,) = alice.run(TakeItems("q")).value
    replica.advance(seconds)
    alice.run(Nack(job.token))
    assert replica.query(Length("q")) == left


# ---- dead letters ----


def test_an_item_over_max_attempts_is_dead_lettered_and_can_be_redriven(replica: Harness) -> None:
    alice, bob = replica.open(), replica.open()
    alice.run(Declare("q", 3))
    put(alice, "a", id="i")
    job = claim(alice)
    assert job is not None
    alice.run(Nack(job.token, reason="boom"))
    claim(alice, visibility=1)
    replica.advance(1)
    claim(bob)
    bob.end()
    assert stats(alice) == QueueStats(0, 0, 0, 1, None)
    assert claim(alice) is None
    (item,) = replica.query(Dead("q", 10)).items
    assert (item.id, item.body, item.attempts, item.reason) == ("i", b"a", 3, "max-attempts")
    assert item.history == ("nack: boom", "visibility ran out", "session lost")
    assert alice.run(Redrive("q", 10)).value.count == 1
    again = claim(alice)
    assert again is not None
    assert again.attempts == 1


@pytest.mark.parametrize(("level", "dies"), [(1, False), (2, True)])
def test_max_attempts_defaults_to_twenty_from_level_2(level: int, dies: bool) -> None:
    """At level 1 there is no default limit, because members that run tauraft's first version do not have one."""
    replica = Harness(Queues, level=level)
    alice = replica.open()
    put(alice, "a", id="i")
    for _ in range(20):
        job = claim(alice)
        assert job is not None
        alice.run(Nack(job.token))
    assert (claim(alice) is None) == dies


@pytest.mark.parametrize("level", [5, 6])
@pytest.mark.parametrize(
    "how", ["nack", "delay", "backoff", "snooze", "give back", "withdraw", "visibility", "session"]
)
def test_an_item_that_returns_without_attempts_is_dead_at_once_from_level_6(how: str, level: int) -> None:
    """Covers: SAFETY 76."""
    replica = Harness(Queues, level=level)
    alice, bob = replica.open(), replica.open()
    put(alice, id="i")
    bob.run(Nack(bob.run(TakeItems("q", 5)).value[0].token))
    reply = bob.run(TakeItems("q", 5))
    token = reply.value[0].token
    alice.run(Declare("q", 1))  # now even a return that does not count leaves no attempt
    assert stats(alice).claimed == 1
    ways: dict[str, Any] = {
        "nack": lambda: bob.run(Nack(token)),
        "delay": lambda: bob.run(Nack(token, 60)),
        "backoff": lambda: bob.run(Nack(token, backoff=True)),
        "snooze": lambda: bob.run(Nack(token, 60, snooze=True)),
        "give back": lambda: bob.run(GiveBack(token)),
        "withdraw": lambda: bob.withdraw(reply),
        "visibility": lambda: replica.advance(5),
        "session": bob.end,
    }
    ways[how]()
    assert (stats(alice).ready, dead(replica)) == ((0, [("i", "max-attempts")]) if level == 6 else (1, []))


@pytest.mark.parametrize("cause", ["level", "limit"])
def test_waiting_items_without_attempts_are_dead_lettered_in_batches(
    cause: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Covers: SAFETY 76."""
    monkeypatch.setattr(fsm, "MAX_SWEPT", 2)
    replica = Harness(Queues, level=5 if cause == "level" else 6)
    alice, queues = replica.open(), ("q", "r" * 512)
    for queue in queues:
        for group in "gabcdg":
            put(alice, queue=queue, group=group)
        for job, delay in zip(alice.run(TakeItems(queue, 60, 5)).value, (60, 0, 60, 0), strict=False):
            alice.run(Nack(job.token, delay))
    heir = wait_for_claim(replica.open(), groups=("g",))
    for queue in queues:
        alice.run(Declare(queue, 1))
    replica.raise_level(6)
    assert len(dead(replica)) == 2 and heir.value[0].attempts == 1
    replica.restore()
    for _ in range(6):
        replica.advance(1)
    assert [(stats(alice, queue).dead, replica.query(Length(queue))) for queue in queues] == [(4, 2)] * 2


def test_the_latest_declaration_of_max_attempts_applies(replica: Harness) -> None:
    alice = replica.open()
    alice.run(Declare("q", 1))
    alice.run(Declare("q", 2))
    put(alice)
    for _ in range(2):
        job = claim(alice)
        assert job is not None
        alice.run(Nack(job.token))
    assert claim(alice) is None


def test_a_waiting_claim_skips_an_item_that_has_used_up_its_attempts(replica: Harness) -> None:
    alice, bob = replica.open(), replica.open()
    alice.run(Declare("q", 1))
    put(alice, "first", id="first", group="g")
    put(alice, "second", group="g")
    job = claim(alice)
    assert job is not None
    waiting = wait_for_claim(bob)
    alice.run(Nack(job.token))
    assert waiting.value[0].body == b"second"
    assert dead(replica) == [("first", "max-attempts")]


def test_bury_hands_the_groups_next_item_to_a_waiting_claim(replica: Harness) -> None:
    alice, bob, carol = replica.open(), replica.open(), replica.open()
    alice.run(Declare("q", 1))
    put(alice, "first", group="g")
    put(alice, "second", group="g")
    job = claim(alice)
    other = wait_for_claim(bob, groups=("h",))
    waiting = wait_for_claim(carol, groups=("g",))
    assert job is not None
    alice.run(Bury(job.token, "bad"))
    assert waiting.value[0].body == b"second"
    assert not other.is_done


def test_a_buried_item_stays_dead_with_its_reason_whatever_its_ttl(replica: Harness) -> None:
    alice = replica.open()
    put(alice, id="i", ttl=10)
    job = claim(alice)
    assert job is not None
    alice.run(Bury(job.token, "unreadable"))
    replica.advance(20)
    assert dead(replica) == [("i", "unreadable")]
    alice.run(Redrive("q", 1))
    replica.advance(20)
    assert stats(alice).ready == 1


def test_redrive_and_purge_work_in_batches_and_purge_spares_newer_items(replica: Harness) -> None:
    alice = replica.open()
    fsm_ = replica.fsm(Queues)
    alice.run(Transaction(tuple(replica.registry.encode(Enqueue("q", b"")) for _ in range(110))))
    first = alice.run(Purge("q")).value
    assert first.count == 100
    put(alice, "new")
    second = alice.run(Purge("q", after=first.after, up_to=first.up_to)).value
    assert (second.count, second.after) == (10, None)
    assert claim_bodies(alice) == ["new"]
    assert len(fsm_.contents) == 1
    for _ in range(3):
        put(alice)
        job = claim(alice)
        assert job is not None
        alice.run(Bury(job.token, "bad"))
    assert alice.run(Redrive("q", 2)).value.count == 2
    assert stats(alice).dead == 1
    assert alice.run(Purge("q", dead=True)).value.count == 1
    assert stats(alice) == QueueStats(2, 0, 1, 0, 0.0)


# ---- groups ----


def test_a_group_is_in_order_one_in_flight_and_groups_are_parallel(replica: Harness) -> None:
    alice = replica.open()
    for body, group in (("a1", "a"), ("a2", "a"), ("b1", "b"), ("free", None), ("a3", "a")):
        put(alice, body, group=group, priority=9 if body == "a2" else 0)
    first = alice.run(TakeItems("q", count=10)).value
    assert [item.body for item in first] == [b"a1", b"b1", b"free"]
    assert claim(alice) is None
    alice.run(Ack(first[0].token))
    assert claim_bodies(alice) == ["a2"]
    assert stats(alice) == QueueStats(1, 0, 3, 0, 0.0)


def test_a_returned_or_delayed_item_holds_up_its_group(replica: Harness) -> None:
    alice = replica.open()
    put(alice, "1", group="g")
    put(alice, "2", group="g")
    job = claim(alice)
    assert job is not None
    alice.run(Nack(job.token, 5.0))
    assert claim(alice) is None
    replica.advance(5)
    assert claim_bodies(alice) == ["1"]


def test_a_group_continues_past_expired_and_dead_items(replica: Harness) -> None:
    alice, bob = replica.open(), replica.open()
    for body, ttl in (("expires", 5.0), ("dies", None), ("lives", None)):
        put(alice, body, group="g", ttl=ttl)
    replica.advance(5)
    job = claim(alice)
    assert job is not None and job.body == b"dies"
    waiting = wait_for_claim(bob, groups=("g",))
    alice.run(Bury(job.token, "bad"))
    assert waiting.value[0].body == b"lives"


def test_a_redriven_item_does_not_overtake_the_one_in_flight(replica: Harness) -> None:
    alice = replica.open()
    put(alice, "1", group="g")
    put(alice, "2", group="g")
    job = claim(alice)
    assert job is not None
    alice.run(Bury(job.token, "bad"))
    second = claim(alice)
    assert second is not None and second.body == b"2"
    alice.run(Redrive("q", 1))
    assert claim(alice) is None
    alice.run(Ack(second.token))
    assert claim_bodies(alice) == ["1"]


def test_a_claim_with_groups_gets_only_their_items_by_priority(replica: Harness) -> None:
    alice, bob = replica.open(), replica.open()
    put(alice, "none")
    put(alice, "a", group="a")
    put(alice, "b", group="b", priority=1)
    put(alice, "c", group="c", priority=2)
    assert [item.body for item in alice.run(TakeItems("q", count=9, groups=("a", "b", "b"))).value] == [b"b", b"a"]
    waiting = wait_for_claim(bob, groups=("d", "e"))
    put(alice, "f", group="f")
    assert not waiting.is_done
    put(alice, "e", group="e")
    assert waiting.value[0].body == b"e"
    assert len(replica.fsm(Queues).wanted) == 0


@pytest.mark.parametrize("how", ["expired", "purged", "deleted in batches"])
def test_a_waiter_gets_the_next_item_of_a_group_whose_first_item_is_removed(
    replica: Harness, how: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fsm, "MAX_SWEPT", 2)
    alice = replica.open()
    first = put(alice, "first", group="g", delay=10, ttl=5)
    put(alice, "next", group="g")
    waiting = wait_for_claim(alice)
    if how == "expired":
        replica.advance(5)
    else:
        alice.run(Purge("q", up_to=first.revision, everything=how != "purged"))
    assert [job.body for job in waiting.value] == [b"next"]


@pytest.mark.parametrize("level", [5, 6])
def test_every_waiter_is_served_when_an_exhausted_item_unblocks_its_group(level: int) -> None:
    replica = Harness(Queues, level=level)
    alice, bob = replica.open(), replica.open()
    alice.run(Declare("q", 2))
    for body, group in (("exhausted", "g"), ("returned", None), ("unblocked", "g")):
        put(alice, body, group=group)
    alice.run(Nack(alice.run(TakeItems("q")).value[0].token))
    assert claim_bodies(alice) == ["exhausted", "returned"]
    waits = [wait_for_claim(bob), wait_for_claim(bob)]
    alice.end()
    assert [wait.value[0].body for wait in waits] == [b"returned", b"unblocked"]


# ---- ids ----


def test_a_put_with_the_id_of_an_unfinished_item_is_a_duplicate(replica: Harness) -> None:
    alice = replica.open()
    first = put(alice, "a", id="i")
    again = put(alice, "b", id="i")
    assert (first.duplicate, again.duplicate, again.revision) == (False, True, first.revision)
    job = claim(alice)
    assert job is not None
    assert put(alice, "b", id="i").duplicate is True
    alice.run(Ack(job.token))
    assert put(alice, "b", id="i").duplicate is False
    assert claim_bodies(alice) == ["b"]


def test_an_id_is_remembered_for_dedupe_for_after_its_ack(replica: Harness) -> None:
    alice = replica.open()
    put(alice, "a", id="i", dedupe_for=60)
    replica.advance(100)
    job = claim(alice)
    assert job is not None
    alice.run(Ack(job.token))
    replica.advance(59.9)
    assert put(alice, "b", id="i").duplicate is True
    replica.advance(0.1)
    assert put(alice, "b", id="i").duplicate is False


def test_a_generated_item_id_does_not_collide_with_an_existing_one(replica: Harness) -> None:
    alice = replica.open()
    guessed = f"{replica.wall_ns // 1_000:x}-{replica.machine.state.revision + 2}"
    put(alice, "a", id=guessed)
    made_up = put(alice, "b").id
    assert made_up == guessed + "'"
    assert claim_bodies(alice) == ["a", "b"]


@pytest.mark.parametrize("options", [{}, {"more": (b"",), "dates_ids": True}], ids=["one", "batch"])
def test_a_later_cluster_generates_other_ids_at_the_same_revisions(options: dict[str, Any]) -> None:
    ids = []
    for later_ns in (0, 1_000):
        replica = Harness(Queues)
        replica.wall_ns += later_ns
        session = replica.open()
        put(session, **options)
        ids.append({item.id for item in session.run(TakeItems("q", count=2)).value})
    assert ids[0] and ids[0].isdisjoint(ids[1])


def test_a_batch_without_dated_ids_gets_the_ids_that_its_sender_computes(replica: Harness) -> None:
    session = replica.open()
    first = put(session, more=(b"",)).revision
    claimed = session.run(TakeItems("q", count=2)).value
    assert [item.id for item in claimed] == [f"revision-{first}", f"revision-{first + 1}"]


def test_deleting_a_queue_forgets_only_the_ids_that_were_put_before_it_began(replica: Harness) -> None:
    alice = replica.open()
    old = put(alice, id="old", dedupe_for=60)
    put(alice, id="new")
    for job in alice.run(TakeItems("q", count=2)).value:
        alice.run(Ack(job.token))
    alice.run(Purge("q", everything=True, up_to=old.revision))
    alice.end()
    assert replica.query(Peek("q", "old")) is None
    assert replica.query(Peek("q", "new")) is not None
    assert replica.machine.state.timers.next_deadline_ns() is None, "dedupe_for must leave no timer"


def test_an_item_can_be_read_by_its_id_at_level_3() -> None:
    replica = Harness(Queues, level=3)
    put(replica.open(), id="i")
    assert replica.query(Peek("q", "i")) is not None


# ---- the ledger ----


def test_the_ledger_keeps_only_the_most_recently_finished_items(
    replica: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fsm, "MAX_LEDGER", 3)
    alice = replica.open()
    for number in range(5):
        put(alice, id=str(number))
        job = claim(alice)
        assert job is not None
        alice.run(Ack(job.token))
    put(alice, id="3")  # reusing the id replaces the record of the finished item
    assert [state_of(replica, str(number)) for number in range(5)] == [None, None, "acked", "ready", "acked"]
    assert len(replica.fsm(Queues).ledger) == 2


def test_an_empty_queue_with_default_settings_has_no_row(replica: Harness) -> None:
    alice = replica.open()
    put(alice)
    alice.run(Pause("q", True))
    alice.run(Pause("q", False))
    alice.run(Pop("q"))
    assert len(replica.fsm(Queues).queues) == 0


def test_a_queue_can_be_deleted_while_the_ledger_is_full(replica: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fsm, "MAX_LEDGER", 1)
    alice = replica.open()
    for id_ in "ba":
        put(alice, id=id_)
    alice.run(Pop("q"))
    assert alice.run(Purge("q", everything=True)).value.count == 1


# ---- pause, purge, pop, peek and statistics ----


def test_a_paused_queue_accepts_puts_and_acks_but_delivers_nothing(replica: Harness) -> None:
    alice, bob = replica.open(), replica.open()
    put(alice, "a")
    job = claim(alice)
    alice.run(Pause("q", True))
    put(alice, "b")
    put(alice, "c")
    waiting = [wait_for_claim(bob), wait_for_claim(bob)]
    assert job is not None
    alice.run(Ack(job.token))
    assert claim(alice) is None
    assert alice.run(Pop("q")).value is None
    assert not waiting[0].is_done
    alice.run(Pause("q", False))
    assert [reply.value[0].body for reply in waiting] == [b"b", b"c"]


def test_purge_drops_only_unclaimed_items(replica: Harness) -> None:
    alice = replica.open()
    put(alice, "held", id="held")
    job = claim(alice)
    assert job is not None
    put(alice, id="ready", group="g")
    put(alice, id="behind", group="g")
    put(alice, id="delayed", delay=5)
    assert alice.run(Purge("q")).value.count == 3
    assert stats(alice) == QueueStats(0, 0, 1, 0, 0.0)
    assert [state_of(replica, id_) for id_ in ("ready", "behind", "delayed")] == ["purged"] * 3
    alice.run(Ack(job.token))
    replica.advance(10)
    assert state_of(replica, "held") == "acked"


def test_peek_shows_the_first_item_and_pop_removes_it(replica: Harness) -> None:
    alice = replica.open()
    assert replica.query(Peek("q")) is None
    assert alice.run(Pop("q")).value is None
    put(alice, "", id="empty", headers={"b": "2", "a": "1"})
    put(alice, "second")
    peeked = replica.query(Peek("q"))
    assert peeked is not None
    assert (peeked.id, peeked.body, peeked.headers, peeked.attempts) == ("empty", b"", {"a": "1", "b": "2"}, 0)
    popped = alice.run(Pop("q")).value
    assert popped == Item("empty", b"", {"a": "1", "b": "2"}, attempts=1)
    assert replica.query(Length("q")) == 1


def test_stats_report_the_age_of_the_oldest_unfinished_item(replica: Harness) -> None:
    alice = replica.open()
    assert stats(alice) == QueueStats(0, 0, 0, 0, None)
    put(alice, "old")
    replica.advance(5)
    put(alice, "new", priority=1)
    replica.advance(1)
    assert stats(alice).oldest_age == 6
    claimed = claim_bodies(alice, count=2)
    assert claimed == ["new", "old"]
    assert stats(alice).oldest_age == 6


@pytest.mark.parametrize(("level", "count"), [(1, 101), (2, 100)])
def test_a_purge_removes_at_most_100_items_from_level_2_on(level: int, count: int) -> None:
    alice = Harness(Queues, level=level).open()
    for _ in range(101):
        put(alice)
    assert alice.run(Purge("q")).value.count == count


def test_the_age_of_the_oldest_item_is_measured(replica: Harness) -> None:
    put(replica.open())
    replica.advance(3)
    assert replica.measured("tauraft_queue_oldest_seconds") == {(("queue", "q"),): 3.0}


# ---- together with other primitives ----


def test_an_enqueue_in_a_fenced_transaction_is_atomic() -> None:
    replica = Harness(KeyValue, *HOLDERS, Fencing)
    alice, bob = replica.open(), replica.open()
    token = alice.run(Acquire("x")).value.token
    waiting = wait_for_claim(bob, "mails")
    parts = (Enqueue("mails", b"hello"), Put("greeted", b"yes"), CheckHold(token))
    encoded = Transaction(tuple(replica.registry.encode(part) for part in parts))
    _ = alice.run(encoded).value
    assert waiting.value[0].body == b"hello"
    alice.end()
    second = wait_for_claim(bob, "mails")
    with pytest.raises(errors.NotHolder):
        _ = bob.run(encoded).value
    assert not second.is_done
    assert replica.query(Length("mails")) == 1
    entry = replica.query(Get("greeted"))
    assert entry is not None and entry.version == 1


def test_a_write_may_depend_on_a_claim_still_being_in_force() -> None:
    replica = Harness(KeyValue, *HOLDERS, Fencing)
    alice = replica.open()
    put(alice)
    job = claim(alice, visibility=5)
    assert job is not None
    write = Transaction(tuple(replica.registry.encode(part) for part in (Put("k", b"v"), CheckHold(job.token))))
    assert alice.run(write).value
    replica.advance(5)
    with pytest.raises(errors.NotHolder):
        _ = alice.run(write).value


def test_sessions_cannot_send_timer_commands(replica: Harness) -> None:
    alice = replica.open()
    put(alice, id="i", delay=5)
    with pytest.raises(errors.InvalidCommand):
        _ = alice.run(Due("q", "i", replica.machine.state.revision)).value
    assert stats(alice).delayed == 1


def test_a_queue_survives_a_snapshot_partly_claimed(replica: Harness) -> None:
    alice, bob = replica.open(), replica.open()
    for number in range(6):
        put(alice, str(number), group="g" if number < 3 else None)
    put(alice, "late", delay=5)
    job = claim(alice)
    assert job is not None
    wait_for_claim(bob, groups=("g",))
    digest = replica.machine.tables.digest()
    replica.restore()
    assert replica.machine.tables.digest() == digest
    assert alice.run(Ack(job.token)).value is None
    replica.advance(5)
    assert claim_bodies(alice) == ["3", "4", "5", "late"]


@pytest.mark.slow
def test_each_item_finishes_exactly_once_when_consumers_die_at_random(replica: Harness) -> None:
    """benchmarks/queue_soak.py runs this scenario at full size, with real processes."""
    terminal = {"acked", "dead", "expired"}
    ended: Tally[str] = Tally()
    items, draw = 1_000, Random(5)

    def note(frames: Sequence[RevisionChanges]) -> None:
        for frame in frames:
            for table, key, old, new in frame.changes:
                if table == "tauraft.queues/items":
                    assert getattr(old, "state", None) not in terminal or new.state == old.state, "an end is the end"
                    if new.state in terminal and getattr(old, "state", None) not in terminal:
                        ended[key[1]] += 1

    replica.machine.listeners.on_changes.append(note)
    producer = replica.open()
    consumers = [replica.open() for _ in range(16)]
    producer.run(Declare("q", 8))
    for number in range(items):
        group = f"g{number % 7}" if number % 3 == 0 else None
        ttl = 30.0 if number % 50 == 0 else None
        producer.run(Enqueue("q", b"x", str(number), group=group, ttl=ttl, priority=number % 3))
    working: list[list[Claimed]] = [[] for _ in consumers]
    while replica.query(Length("q")):
        place = draw.randrange(16)
        if draw.random() < 0.02:
            consumers[place].end()
            consumers[place], working[place] = replica.open(), []
        elif not working[place]:
            working[place] = list(consumers[place].run(TakeItems("q", visibility=5.0, count=draw.randint(1, 5))).value)
        else:
            job = working[place].pop()
            command = draw.choices([Ack(job.token), Nack(job.token, 1.0), Bury(job.token, "bad")], [90, 8, 2])[0]
            reply = consumers[place].run(command)
            if reply.outcome is not None and reply.outcome.kind is AnswerKind.ERROR:
                with pytest.raises(errors.StaleClaim):
                    _ = reply.value
        replica.advance(draw.choice([0.0, 0.0, 0.01, 0.3]))
    assert set(ended) == {str(number) for number in range(items)}
    assert set(ended.values()) == {1}


def test_no_operation_looks_through_the_items_of_a_queue(replica: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    """Count the rows that each operation scans. benchmarks/queue_scale.py measures the times with a million items."""
    alice, bob = replica.open(), replica.open()
    for number in range(400):
        group = f"g{number % 20}" if number % 2 else None
        put(alice, id=str(number), group=group, delay=50.0 if number % 5 == 0 else 0.0, priority=number % 3)
    for _ in range(40):
        job = claim(bob)
        assert job is not None
        bob.run(Bury(job.token, "bad"))
    walked = 0
    plain_range = Table.range

    def counted(table: Table[Any, Any], *bounds: Any, **options: Any) -> Any:
        nonlocal walked
        for row in plain_range(table, *bounds, **options):
            walked += 1
            yield row

    monkeypatch.setattr(Table, "range", counted)

    def rows_walked(act: Any) -> int:
        nonlocal walked
        walked = 0
        act()
        return walked

    def work(end: Any) -> None:
        job = claim(alice, groups=("g1", "g2", "g3"))
        assert job is not None
        alice.run(Extend((job.token,), 20))
        alice.run(end(job.token))

    operations = {
        "put": lambda: put(alice, "new"),
        "put again": lambda: put(alice, id="1"),
        "ack": lambda: work(Ack),
        "nack": lambda: work(Nack),
        "bury": lambda: work(lambda token: Bury(token, "bad")),
        "give back": lambda: work(GiveBack),
        "claim": lambda: claim(alice),
        "pop": lambda: alice.run(Pop("q")),
        "redrive": lambda: alice.run(Redrive("q", 1)),
        "stats": lambda: stats(alice),
        "peek": lambda: replica.query(Peek("q")),
        "length": lambda: replica.query(Length("q")),
        "dead": lambda: replica.query(Dead("q", 2)),
        "a session lost": lambda: (claim(bob), bob.end()),
        "a delay over": lambda: replica.advance(51),
    }
    found = {name: rows_walked(act) for name, act in operations.items()}
    # Each of the 80 delays ends by its own timer, which scans a few rows.
    assert found.pop("a delay over") < 80 * 8
    assert max(found.values()) < 40, found


@pytest.mark.parametrize("options", [{}, {"delay": 5.0, "ttl": 9.0}, {"group": "g", "headers": {"a": "b"}}])
def test_several_bodies_in_one_command_give_the_same_rows_as_a_transaction(options: dict[str, Any]) -> None:
    one, other = Harness(Queues), Harness(Queues)
    first = put(one.open(), "a", more=(b"b", b"c"), dates_ids=True, **options)
    parts = [other.registry.encode(Enqueue("q", body, **options)) for body in (b"a", b"b", b"c")]
    other.open().run(Transaction(tuple(parts)))
    assert one.machine.row_digests()[Queues.fsm_name] == other.machine.row_digests()[Queues.fsm_name]
    assert first.revision + 2 == one.machine.state.revision == other.machine.state.revision


def test_several_bodies_in_one_command_go_to_the_waiting_workers_in_order(replica: Harness) -> None:
    waiting = [replica.open().run(TakeItems("q", count=2, wait=True)) for _ in range(2)]
    put(replica.open(), "a", more=(b"b", b"c"))
    assert [[one.body for one in reply.value] for reply in waiting] == [[b"a", b"b"], [b"c"]]


@pytest.mark.parametrize(
    "options", [{"id": "x", "more": (b"",)}, {"more": (b"",) * 10_000}, {"more": (bytes((1 << 20) + 1),)}]
)
def test_several_bodies_are_checked_like_one(options: dict[str, Any]) -> None:
    with pytest.raises((errors.InvalidArgument, errors.TooLarge)):
        Enqueue("q", b"", **options)


def test_headers_count_towards_the_size_of_claims_and_of_a_page_of_dead_items(replica: Harness) -> None:
    session = replica.open()
    put(session, more=(b"",) * 599, headers={"trace": "x" * 16_000})
    claimed = []
    while taken := session.run(TakeItems("q", count=1_000)).value:
        assert len(taken) < 300
        claimed += taken
    assert len(claimed) == 600
    for one in claimed:
        session.run(Bury(one.token, "bad"))
    page = replica.machine.runner.answer(Dead("q", 1_000))
    assert len(page.items) < 300 and page.after is not None


@pytest.mark.parametrize(("level", "count"), [(2, 2), (3, 1)])
def test_headers_limit_a_batch_of_claims_from_level_3_on(
    level: int, count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fsm, "PAGE_BYTES", 10)
    alice = Harness(Queues, level=level).open()
    for _ in range(2):
        put(alice, headers={"name": "value"})
    assert len(claim_bodies(alice)) == count


@pytest.mark.parametrize(("page_bytes", "count"), [(1, 1), (5, 1), (6, 3)])
def test_claims_and_dead_letters_fill_an_answer_up_to_its_size_with_at_least_one_item(
    replica: Harness, page_bytes: int, count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fsm, "PAGE_BYTES", page_bytes)
    alice = replica.open()
    for body in ("abc", "def", "", "g"):
        put(alice, body, "buried")
        alice.run(Bury(alice.run(TakeItems("buried")).value[0].token, "bad"))
        put(alice, body)
    assert (len(claim_bodies(alice)), len(dead(replica, "buried"))) == (count, count)
