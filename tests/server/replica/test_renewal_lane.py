"""Tests that renewals overtake other queued commands without starving them."""

from __future__ import annotations

import pytest

from tauraft.limits import BATCH_BYTES, BATCH_NS, MAX_PROPOSED_BYTES, RENEWAL_RESERVE_BYTES
from tauraft.protocol.order import RENEWAL_NS
from tauraft.protocol.system import Barrier, KeepAlive, Tick
from tauraft.server.replica.proposing.proposals import (
    MAX_QUEUED_ITEMS,
    RENEWAL_RESERVE_ITEMS,
    UNKNOWN_COST_NS,
    ProposalQueue,
)
from tauraft.server.replica.proposing.renewal_lane import MAX_BYTES, MAX_PER_SESSION, WEIGHT
from tauraft.server.state_machine.batch import Item

KEEPALIVE = Item(0, 0, 0, 0, b"keepalive", KeepAlive(((1, 1),)))


def commands(session: int, count: int) -> list[Item]:
    return [Item(session, number, 1, 0, b"", Barrier()) for number in range(1, count + 1)]


def renewals(session: int, count: int) -> list[Item]:
    return [Item(session, 10_000 + number, 1, RENEWAL_NS, b"", Barrier()) for number in range(count)]


def proposed(items: list[Item], queue: ProposalQueue | None = None) -> list[Item]:
    """Queue ``items``, and return those that are proposed, in order, before the queue is empty or pauses."""
    queue = ProposalQueue() if queue is None else queue
    queue.add(items)
    order: list[Item] = []
    while batch := queue.take(0):
        queue.took([item.message for item in batch], 0, int(len(batch) * UNKNOWN_COST_NS))
        order += batch
    return order


def test_renewals_overtake_the_commands_of_all_sessions() -> None:
    assert proposed(commands(1, 50) + commands(2, 50) + renewals(1, 10))[:10] == renewals(1, 10)


def test_a_keepalive_overtakes_other_system_commands_and_a_burst_of_renewals() -> None:
    keepalive = Item(0, 0, 0, 0, b"", KeepAlive(((1, 1),)))
    assert keepalive in proposed([*commands(0, 50), *renewals(1, 50), keepalive])[:5]


def test_renewals_do_not_wait_while_their_session_is_throttled() -> None:
    queue = ProposalQueue()
    assert len(proposed(commands(1, 500) + commands(2, 1), queue)) < 100
    assert proposed(renewals(1, 100), queue) == renewals(1, 100)


def test_renewals_fill_a_whole_entry_although_several_sessions_write() -> None:
    queue = ProposalQueue()
    queue.add(commands(1, 50) + commands(2, 50) + renewals(1, 50))
    assert queue.take(0) == renewals(1, int(BATCH_NS / UNKNOWN_COST_NS))


def test_other_commands_keep_a_share_beside_endless_renewals() -> None:
    waiting = [item for session in range(10, 20) for item in renewals(session, 100)]
    order = proposed(waiting + commands(1, 60) + commands(2, 60))
    assert sum(item.session < 10 for item in order[: 100 * (WEIGHT + 1)]) == pytest.approx(100, rel=0.05)


def test_renewals_beyond_the_limit_are_queued_like_other_commands() -> None:
    marked = renewals(1, MAX_PER_SESSION + 1)
    assert proposed(commands(1, 50) + marked)[-1] == marked[-1]


def test_a_resent_renewal_is_queued_once() -> None:
    queue = ProposalQueue()
    queue.add(renewals(1, 3))
    assert proposed(renewals(1, 3), queue) == renewals(1, 3)


def test_renewals_wait_while_their_plugin_is_throttled_for_its_timers() -> None:
    queue = ProposalQueue()
    queue.closed.add(Barrier.fsm)
    assert not proposed(renewals(1, 3), queue)


@pytest.mark.parametrize("is_throttled", [True, False], ids=["throttled", "after a slow handler"])
def test_commands_that_were_not_proposed_wait_in_order_once_their_plugin_must(is_throttled: bool) -> None:
    queue = ProposalQueue()
    queue.add([*commands(1, 2), KEEPALIVE])
    queue.not_proposed(queue.take(0))
    if is_throttled:
        queue.closed.add(Barrier.fsm)
    else:
        queue.must_wait = lambda item: item.session == 1
    assert proposed(commands(1, 3)[2:], queue) == [KEEPALIVE]
    queue.closed, queue.must_wait = set(), None
    assert proposed([], queue) == commands(1, 3)


@pytest.mark.parametrize("per_entry", [1, 30])
def test_a_large_command_is_proposed_although_renewals_and_small_commands_keep_arriving(per_entry: int) -> None:
    queue, large = ProposalQueue(), Item(3, 1, 1, 0, bytes(BATCH_BYTES), Barrier())
    queue.add([large])
    order: list[Item] = []
    for number in range(10):
        queue.add(renewals(10 + number, per_entry) + commands(30 + number, 5))
        batch = queue.take(0)
        queue.took([item.message for item in batch], 0, int(len(batch) * UNKNOWN_COST_NS))
        order += batch
    assert large.session in {item.session for item in order}


def test_renewals_go_first_while_another_plugin_is_throttled() -> None:
    queue = ProposalQueue()
    queue.closed.add("acme.other")
    assert proposed(commands(1, 50) + renewals(1, 3), queue)[:3] == renewals(1, 3)


def full_queue() -> ProposalQueue:
    queue = ProposalQueue()
    assert not queue.add([Item(9, 1, 1, 0, bytes(MAX_PROPOSED_BYTES), Barrier())])
    return queue


@pytest.mark.parametrize("item", [*renewals(1, 1), KEEPALIVE], ids=["renewal", "keepalive"])
@pytest.mark.parametrize(
    "others",
    [[], [Item(0, 0, 0, 0, b"tick", Tick())], *([Item(one, 1, 1, 0, b"write", Barrier())] for one in (1, 2))],
    ids=["alone", "system command", "same session", "other session"],
)
def test_a_full_queue_accepts_a_renewal_or_a_keepalive_in_any_batch(item: Item, others: list[Item]) -> None:
    queue = full_queue()
    assert queue.add([*others, item]) == others
    assert queue.take(0)[0] is item


def test_renewals_beyond_the_limit_do_not_use_the_reserve() -> None:
    marked = [Item(1, number, 1, RENEWAL_NS, b"renew", Barrier()) for number in range(1, MAX_PER_SESSION + 2)]
    assert full_queue().add(marked) == marked[-1:]


def test_several_sessions_with_the_largest_renewals_leave_some_of_the_reserve_to_others() -> None:
    queue, payload = full_queue(), bytes(MAX_BYTES)
    for session in range(2, 7):
        queue.add([Item(session, number, 1, RENEWAL_NS, payload, Barrier()) for number in range(1, 200)])
    assert not queue.add([KEEPALIVE, Item(1, 1, 1, RENEWAL_NS, payload, Barrier())])


@pytest.mark.parametrize(
    ("size_bytes", "count"),
    [
        (0, MAX_QUEUED_ITEMS + RENEWAL_RESERVE_ITEMS),
        (MAX_BYTES, (MAX_PROPOSED_BYTES + RENEWAL_RESERVE_BYTES) // MAX_BYTES),
    ],
)
def test_the_reserve_is_bounded(size_bytes: int, count: int) -> None:
    queue, keepalive = ProposalQueue(), Item(0, 0, 0, 0, bytes(size_bytes), KeepAlive(((1, 1),)))
    assert not queue.add([keepalive] * count)
    more = [keepalive, Item(1, 1, 1, RENEWAL_NS, bytes(size_bytes), Barrier())]
    assert queue.add(more) == more
