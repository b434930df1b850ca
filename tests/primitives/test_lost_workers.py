"""Tests that the dead sessions in a line cost the work that they wait for nothing. Covers: SAFETY 108."""

from __future__ import annotations

import pytest

from tauraft_plugins.locks.fsm import Locks
from tauraft_plugins.once.fsm import Once
from tauraft_plugins.partitions.fsm import OFFERS_REASSIGNED, Partitions
from tauraft_plugins.queues.fsm import MAX_PASSED_OVER, Queues
from tauraft_primitives.locks.messages import Acquire
from tauraft_primitives.once.messages import Begin
from tauraft_primitives.partitions.messages import JoinWorkers, TakePartition
from tauraft_primitives.queues.messages import Declare, Nack, Pause, TakeItems
from tests.primitives.harness import Harness, SessionOf
from tests.primitives.queue_commands import claim, put, state_of, wait_for_claim
from tests.server.state_machine.sessions.delegated_callers import Caller


def begun(replica: Harness, waiters: int, max_attempts: int = 5, visibility: float = 1_000) -> list[SessionOf]:
    """Return a worker that has claimed the item "x", followed by other workers that wait."""
    workers = [replica.open() for _ in range(1 + waiters)]
    workers[0].run(Declare("q", max_attempts))
    put(workers[0], id="x")
    for worker in workers:
        wait_for_claim(worker, visibility=visibility)
    return workers


def attempts(replica: Harness) -> int:
    return int(replica.fsm(Queues).items["q", "x"].attempts)


@pytest.mark.parametrize(("level", "state", "used"), [(6, "dead", 5), (7, "ready", 1)])
def test_dead_waiters_use_no_attempts(level: int, state: str, used: int) -> None:
    replica = Harness(Queues, level=level)
    for worker in begun(replica, 100):
        worker.end()
    assert (state_of(replica, "x"), attempts(replica)) == (state, used)
    assert not replica.fsm(Queues).doubted and not replica.fsm(Queues).losses


def test_dead_waiters_whose_sessions_outlast_the_visibility_timeout_use_no_attempts() -> None:
    replica = Harness(Queues)
    begun(replica, 10, visibility=1)
    replica.advance(10)
    assert (state_of(replica, "x"), attempts(replica)) == ("ready", 1)


def test_the_waiters_from_before_level_7_are_doubted_and_then_served() -> None:
    replica = Harness(Queues, level=6)
    holder, dead, living = begun(replica, 2)
    replica.raise_level(7)
    holder.end()
    dead.end()
    replica.renew(living)
    assert (state_of(replica, "x"), attempts(replica)) == ("claimed", 2)


def test_a_new_waiter_behind_many_dead_ones_gets_the_item_without_a_keepalive() -> None:
    replica = Harness(Queues)
    holder, *_ = begun(replica, 3 * MAX_PASSED_OVER)
    replica.term += 1
    reply = wait_for_claim(replica.open())
    holder.run(Nack(replica.fsm(Queues).items["q", "x"].token))
    assert len(replica.fsm(Queues).doubted) == MAX_PASSED_OVER
    replica.advance(0.1)
    assert reply.value[0].attempts == 2


@pytest.mark.parametrize("is_paused", [False, True])
def test_a_waiter_from_an_earlier_term_gets_nothing_until_it_is_heard_from(is_paused: bool) -> None:
    replica = Harness(Queues)
    dead, living = replica.open(), replica.open()
    replies = wait_for_claim(dead), wait_for_claim(living)
    replica.term += 1
    living.run(Pause("q", is_paused))
    put(living)
    living.run(Pause("q", False))
    assert not any(reply.is_done for reply in replies)
    replica.restore()
    replica.renew(living)
    assert [reply.is_done for reply in replies] == [False, True]


@pytest.mark.parametrize("max_attempts", [1, 5])
def test_an_item_that_kills_its_workers_is_begun_exactly_max_attempts_times(max_attempts: int) -> None:
    replica = Harness(Queues)
    workers = {worker.id: worker for worker in begun(replica, 20, max_attempts)}
    while state_of(replica, "x") == "claimed":
        workers.pop(replica.fsm(Queues).items["q", "x"].session).end()
        lines = [message for _, _, message in replica.machine.runner.log_lines]
        replica.renew(*workers.values())
    assert (state_of(replica, "x"), 21 - len(workers)) == ("dead", max_attempts)
    assert "queue 'q' was dead-lettered, because its worker's session ended" in lines[0]


def test_a_loss_does_not_delay_the_waiters_of_another_queue() -> None:
    replica = Harness(Queues)
    holder, other = begun(replica, 1)
    reply = wait_for_claim(other, "other")
    holder.end()
    put(other, queue="other")
    assert reply.is_done


@pytest.mark.parametrize(("silent_s", "is_served"), [(4, True), (6, False)])
def test_a_gateway_answers_for_a_caller_that_has_half_of_its_ttl_left(silent_s: int, is_served: bool) -> None:
    replica = Harness(Queues)
    holder, gateway, other_gateway = replica.open(), replica.open(), replica.open()
    put(holder)
    claim(holder)
    caller = Caller.open(gateway, ttl_s=10)
    reply = caller.run(gateway, TakeItems("q", wait=True), wait_s=60)
    replica.advance(silent_s)
    holder.end()
    replica.renew(other_gateway)
    assert not reply.is_done
    replica.renew(gateway)
    assert reply.is_done == is_served
    caller.keep_alive(gateway)
    replica.renew(gateway)
    assert reply.value[0].attempts == 2


def dying_sessions(replica: Harness) -> list[SessionOf]:
    """Return 30 sessions that expire one after another, after 10 to 13 s."""
    return [replica.open(10 + number / 10) for number in range(30)]


@pytest.mark.parametrize("delay_s", [1, 60])
def test_dead_waiters_do_not_add_up_the_delays_of_a_lock(delay_s: int) -> None:
    replica = Harness(Locks)
    *_, reply = [one.run(Acquire("l", lock_delay=delay_s)) for one in (*dying_sessions(replica), replica.open())]
    replica.advance(13 + delay_s)
    assert reply.value.token


def test_once_passes_through_dead_waiters() -> None:
    replica = Harness(Once)
    *_, reply = [one.run(Begin("work")) for one in (*dying_sessions(replica), replica.open())]
    replica.advance(13)
    assert reply.value.token


def test_a_partition_passes_through_dead_workers() -> None:
    replica = Harness(Partitions)
    sessions = *dying_sessions(replica), replica.open()
    *_, reply = [one.run(TakePartition("p", one.run(JoinWorkers("p", 1)).value)) for one in sessions]
    replica.advance(13)
    assert reply.value.token


@pytest.mark.parametrize("level", [OFFERS_REASSIGNED - 1, OFFERS_REASSIGNED])
def test_a_partition_that_was_reassigned_before_its_holder_was_lost_goes_to_its_waiting_worker(level: int) -> None:
    replica = Harness(Partitions, level=level)
    dead = replica.open()
    worker = dead.run(JoinWorkers("p", 2)).value
    assert {dead.run(TakePartition("p", worker)).value.partition for _ in range(2)} == {0, 1}
    dead.learn()
    replies = [
        one.run(TakePartition("p", one.run(JoinWorkers("p", 2)).value)) for one in (replica.open(), replica.open())
    ]
    dead.end()
    assert [reply.is_done for reply in replies] == [level >= OFFERS_REASSIGNED, True]
