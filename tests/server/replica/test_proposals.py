"""Tests how queued proposals are batched into log entries."""

from __future__ import annotations

import pytest

from tauraft.limits import BATCH_NS, BYTE_NS, MAX_PROPOSED_BYTES, MIB, SHARED_NS
from tauraft.protocol.system import Barrier, KeepAlive, Tick
from tauraft.server.replica.proposing.proposals import ITEMS_A_TURN, MAX_BATCH_ITEMS, ProposalQueue
from tauraft.server.state_machine.batch import Item

MILLISECOND_NS = 1_000_000


def queue_of(*messages: object, session: int = 1) -> ProposalQueue:
    queue = ProposalQueue()
    queue.add(items_of(*messages, session=session))
    return queue


def items_of(*messages: object, session: int) -> list[Item]:
    return [Item(session, number, 1, 0, b"", message) for number, message in enumerate(messages, 1)]  # type: ignore[arg-type]


def take(queue: ProposalQueue, cost_ns: dict[type, int]) -> int:
    """Take the next batch, report it as applied at the given cost per command type, and return its length."""
    messages = [item.message for item in queue.take(0)]
    queue.took(messages, 0, sum(cost_ns[type(message)] for message in messages))
    return len(messages)


def test_batches_of_slow_commands_are_small_from_the_start() -> None:
    queue = queue_of(*[Barrier()] * 100)
    sizes = [take(queue, {Barrier: 50 * MILLISECOND_NS}) for _ in range(3)]
    assert sizes == [BATCH_NS // MILLISECOND_NS, 1, 1]


def test_fast_commands_fill_a_batch_once_their_cost_is_measured() -> None:
    queue = queue_of(*[Barrier()] * (2 * MAX_BATCH_ITEMS))
    sizes = [take(queue, {Barrier: 10_000}) for _ in range(2)]
    assert sizes == [BATCH_NS // MILLISECOND_NS, MAX_BATCH_ITEMS]


def test_cost_estimates_separate_slow_and_fast_commands_of_one_batch() -> None:
    costs = {Barrier: 10_000, Tick: 10 * MILLISECOND_NS}
    queue = queue_of(*[Barrier(), Tick()] * 50, *[Barrier()] * 3_000)
    sizes = []
    while len(queue):
        sizes.append(take(queue, costs))
    assert max(sizes[:10]) <= BATCH_NS // MILLISECOND_NS and MAX_BATCH_ITEMS in sizes


def test_large_commands_do_not_inherit_the_cost_estimate_of_small_ones() -> None:
    queue = queue_of(*[Barrier()] * 20)
    take(queue, {Barrier: 10_000})
    queue.add([Item(1, number, 1, 0, bytes(30_000), Barrier()) for number in range(100, 110)])
    assert [take(queue, {Barrier: 100 * MILLISECOND_NS}) for _ in range(3)] == [1, 1, 1]


def test_fast_large_commands_share_an_entry_once_their_cost_is_measured() -> None:
    queue = ProposalQueue()
    queue.add([Item(1, number, 1, 0, bytes(30_000), Barrier()) for number in range(1, 11)])
    assert [take(queue, {Barrier: 10_000}) for _ in range(2)] == [1, 9]


def test_a_command_does_not_queue_behind_another_sessions_backlog() -> None:
    queue = queue_of(*[Barrier()] * 5_000)
    take(queue, {Barrier: 10_000})
    queue.add(items_of(Barrier(), session=2))
    batch = queue.take(0)
    place = [item.session for item in batch].index(2)
    assert place <= 2 * ITEMS_A_TURN
    of_first = [item.sequence for item in batch if item.session == 1]
    assert of_first == sorted(of_first), "each session's commands keep their order"


def test_the_queue_holds_commands_back_while_enough_entries_are_in_flight() -> None:
    queue = queue_of(*[Barrier()] * 10_000)
    take(queue, {Barrier: 20_000})
    entries = 0
    while queue.take(0):
        entries += 1
    assert entries == 2 and len(queue) > 7_000
    queue.took([Barrier()] * 1_000, 0, 20_000_000)
    assert queue.take(0), "one was applied"
    assert not queue.take(0)
    queue.begin_term()
    assert queue.take(0)


def test_high_latency_allows_more_entries_in_flight() -> None:
    queue = queue_of(*[Barrier()] * 10_000)
    far_ns = 100 * MILLISECOND_NS
    first = [item.message for item in queue.take(0)]
    queue.took(first, far_ns, far_ns + 20_000 * len(first))
    entries = 0
    while queue.take(0):
        entries += 1
    assert entries > 8


def test_a_batch_that_was_not_proposed_returns_to_the_front_of_the_queue() -> None:
    queue = queue_of(*[Barrier()] * 100)
    batch = queue.take(0)
    queue.not_proposed(batch)
    assert len(queue) == 100 and queue.take(0) == batch
    assert len(queue.take_to_forward()) == 100 - len(batch), "a frame to the leader is bounded by its size alone"


def large_items(count: int, *, session: int) -> list[Item]:
    return [Item(session, number, 1, 0, bytes(MIB), Barrier()) for number in range(1, count + 1)]


def test_a_lone_session_may_have_several_large_commands_in_flight() -> None:
    queue = ProposalQueue()
    queue.add(large_items(10, session=1))
    entries = 0
    while queue.take(0):
        entries += 1
    assert entries > 1


def test_under_contention_large_commands_pause_for_twice_their_duration() -> None:
    queue = queue_of(Barrier(), session=2)
    queue.add(large_items(10, session=1))
    queue.add(large_items(10, session=3))
    assert [item.session for item in queue.take(0)] == [2]
    assert [item.session for item in queue.take(0)] == [1]
    queue.took([Barrier()], 0, 1_000_000)
    assert not queue.take(MILLISECOND_NS), "nor one of a third session"
    queue.add(items_of(Barrier(), session=2))
    assert [item.session for item in queue.take(MILLISECOND_NS)] == [2], "others go on"
    queue.took([Barrier()], 15 * MILLISECOND_NS, 20 * MILLISECOND_NS)
    assert not queue.take(59 * MILLISECOND_NS) and queue.resumes_ns == 60 * MILLISECOND_NS
    assert [item.session for item in queue.take(60 * MILLISECOND_NS)] == [3]


def test_under_contention_a_session_has_few_milliseconds_of_work_in_flight() -> None:
    queue = queue_of(*[Barrier()] * 10_000)
    take(queue, {Barrier: 20_000})
    queue.add(items_of(Barrier(), session=2))
    sizes = []
    while batch := queue.take(0):
        sizes.append(len(batch))
    assert max(sizes) == SHARED_NS // 20_000 and sum(sizes) <= 2 * max(sizes)


def size_beside(session: int) -> int:
    """Return the size of a batch taken 10 s after session 1 queued many commands, when ``session`` writes again."""
    queue = queue_of(*[Barrier()] * 5_000)
    take(queue, {Barrier: 20_000})
    for now_ns in (0, 10_000 * MILLISECOND_NS):
        queue.add(items_of(Barrier(), session=session))
        batch = queue.take(now_ns)
        queue.took([item.message for item in batch], 0, 20_000 * len(batch))
    return len(batch)


def test_a_steady_writer_keeps_the_entries_of_an_old_backlog_short() -> None:
    assert size_beside(2) == SHARED_NS // 20_000


def test_system_commands_do_not_shrink_a_lone_sessions_batches() -> None:
    assert size_beside(0) == BATCH_NS // 20_000


def test_a_large_command_does_not_raise_the_cost_estimate_of_small_ones() -> None:
    queue = queue_of(*[Barrier()] * 100)
    take(queue, {Barrier: 10_000})
    queue.add(large_items(1, session=1))
    while batch := queue.take(0):
        took_ns = BYTE_NS * sum(len(item.payload) for item in batch)
        queue.took([item.message for item in batch], 0, took_ns or 10_000 * len(batch))
    queue.add(items_of(*[Barrier()] * 2_000, session=1))
    assert len(queue.take(0)) == MAX_BATCH_ITEMS


def test_the_pause_after_a_delayed_large_command_is_capped_at_one_second() -> None:
    queue = queue_of(Barrier(), session=2)
    take(queue, {Barrier: MILLISECOND_NS})
    queue.add(large_items(2, session=1))
    assert queue.take(0)
    ended_ns = 20_000 * MILLISECOND_NS
    queue.took([Barrier()], ended_ns, ended_ns)
    queue.add([*items_of(Barrier(), session=2), *items_of(Barrier(), session=3)])
    assert len(queue.take(ended_ns)) == 2, "the log is shared"
    assert queue.resumes_ns == ended_ns + 1_000 * MILLISECOND_NS


def test_a_large_command_that_outlasts_the_contention_window_still_causes_a_pause() -> None:
    queue = queue_of(Barrier(), session=2)
    take(queue, {Barrier: MILLISECOND_NS})
    queue.add(large_items(2, session=1))
    assert queue.take(0)
    ended_ns = 2_000 * MILLISECOND_NS
    queue.took([Barrier()], 0, ended_ns)
    assert not queue.take(ended_ns)
    assert queue.take(queue.resumes_ns)


def test_the_pause_after_a_large_command_ignores_earlier_delays() -> None:
    queue = queue_of(Barrier(), session=2)
    take(queue, {Barrier: MILLISECOND_NS})
    queue.add(large_items(3, session=1))
    now_ns = 0
    for took_ns in (20_000 * MILLISECOND_NS, 10 * MILLISECOND_NS):
        queue.add([*items_of(Barrier(), session=2), *items_of(Barrier(), session=3)])
        small, large = sorted((queue.take(now_ns), queue.take(now_ns)), key=len, reverse=True)
        assert (len(small), len(large)) == (2, 1)
        now_ns += took_ns
        for batch in (small, large):
            queue.took([item.message for item in batch], now_ns, now_ns)
        now_ns += min(2 * took_ns, 1_000 * MILLISECOND_NS)
    assert queue.take(now_ns)


def test_rounding_errors_in_the_cost_in_flight_do_not_block_large_commands() -> None:
    queue = queue_of(Barrier())
    queue.take(0)
    queue.took([Barrier()], 0, 33_331)
    queue._cost_ns |= dict.fromkeys([Barrier, (Barrier, 20), (Barrier, 21)], 0.7)
    queue.add([Item(1, number, 1, 0, bytes(MIB // 2 + 7 * number), Barrier()) for number in range(2, 6)])
    under_way = 0
    while queue.take(0):
        under_way += 1
    queue.add(items_of(Barrier(), session=2))
    queue.add(large_items(1, session=3))
    assert under_way > 2 and queue.take(0), "a small one, so that something is always under way"
    for _ in range(under_way):
        queue.took([Barrier()], 0, 0)
    taken = queue.take(1)
    assert taken and len(taken[0].payload) > MIB // 2


def test_a_session_with_a_partly_taken_backlog_does_not_starve_others() -> None:
    queue = queue_of(Barrier(), session=2)
    take(queue, {Barrier: 300_000})
    queue.add([Item(1, number, 1, 0, bytes(32_000), Barrier()) for number in range(1, 41)])
    queue.add(items_of(Barrier(), session=2))
    assert len(queue.take(0)) < ITEMS_A_TURN
    assert queue.take(0)[0].session == 2


def test_sessions_held_back_by_a_pause_are_not_starved() -> None:
    """Meanwhile, another session sends enough commands to fill every entry."""
    queue, now_ns = queue_of(Barrier(), session=5), 0
    take(queue, {Barrier: 20_000})
    waiting = {1: items_of(*[Barrier()] * 5_000, session=1), 2: large_items(8, session=2), 3: large_items(8, session=3)}
    for items in waiting.values():
        queue.add(items)
    entries, sent, answered = list[set[int]](), 0, 0
    for _ in range(200):
        queue.add([Item(4, sent + one, 1, 0, bytes(32_000), Barrier()) for one in range(40 - sent + answered)])
        sent = answered + 40
        batch = queue.take(now_ns)
        now_ns += 5 * MILLISECOND_NS
        queue.took([item.message for item in batch], now_ns, now_ns)
        entries.append({item.session for item in batch})
        answered += sum(item.session == 4 for item in batch)
    assert all(sum(session in entry for entry in entries) > 3 for session in waiting), entries


def test_queued_large_commands_do_not_shrink_a_batch_of_small_ones() -> None:
    queue = queue_of(Barrier(), session=3)
    take(queue, {Barrier: 20_000})
    queue.add(items_of(*[Barrier()] * 5_000, session=1))
    queue.add(large_items(8, session=2))
    queue.add(items_of(Barrier(), session=3))
    assert len(queue.take(0)) > 100
    queue.took([Barrier()] * 100, 0, 2 * MILLISECOND_NS)
    assert [item.session for item in queue.take(100 * MILLISECOND_NS)] == [2], "it has kept its turn"


def test_system_commands_are_never_paused() -> None:
    queue = queue_of(Barrier(), session=1)
    queue.add([Item(0, 0, 0, 0, b"", KeepAlive(((number, 1),))) for number in range(1_000)])
    queue.add(items_of(Barrier(), session=2))
    entries = 0
    while batch := queue.take(0):
        entries += 1
        queue.took([item.message for item in batch], 0, 100_000)
    assert not len(queue), "however many there are"


def test_a_bulk_session_keeps_a_share_of_throughput_at_high_latency() -> None:
    queue, way_ns, cost_ns = queue_of(Barrier(), session=2), 150 * MILLISECOND_NS, 20_000
    queue.take(0)
    queue.took([Barrier()], way_ns, way_ns + cost_ns)
    queue._cost_ns[Barrier] = cost_ns
    queue.add(items_of(*[Barrier()] * 19_000, session=1))
    now_ns, under_way, done = way_ns, list[tuple[int, int]](), 0
    while now_ns < 1_150 * MILLISECOND_NS:
        queue.add(items_of(Barrier(), session=2))
        while batch := queue.take(now_ns):
            under_way.append((now_ns + way_ns, len(batch)))
        while under_way and under_way[0][0] <= now_ns:
            _, count = under_way.pop(0)
            queue.took([Barrier()] * count, now_ns, now_ns + cost_ns * count)
            done += count
        now_ns += MILLISECOND_NS
    assert done > 1_000 * MILLISECOND_NS // cost_ns // 5


def test_a_retried_proposal_is_not_queued_twice() -> None:
    """A replica retries an unanswered proposal after a second, unaware that the first copy is still queued."""
    queue = queue_of(*[Barrier()] * 5_000)
    queue.add(items_of(*[Barrier()] * 5_000, session=1))
    assert len(queue) == 5_000
    queue.add([Item(1, 5_001, 1, 0, b"", Barrier()), Item(1, 7, 1, 0, b"", Barrier())])
    assert len(queue) == 5_001
    queue.add([Item(1, 4_000, 4_000, 0, b"", Barrier(), kept=(7,))])
    assert len(queue) == 5_002, "this one says which answers are still wanted"


def test_a_retry_that_begins_with_a_command_in_flight_does_not_queue_the_others_twice() -> None:
    items = large_items(6, session=1)
    queue = ProposalQueue()
    queue.add(items)
    assert queue.take(0) == items[:1]
    queue.add(items)
    assert len(queue) == len(items)


@pytest.mark.parametrize(("count", "size_bytes"), [(10_000, 0), (8, MIB)])
def test_several_flooding_sessions_leave_queue_capacity_for_another(count: int, size_bytes: int) -> None:
    queue = ProposalQueue()
    for session in range(1, 6):
        for number in range(1, count + 1):
            queue.add([Item(session, number, 1, 0, bytes(size_bytes), Barrier())])
    assert not queue.add([Item(20, 1, 1, 0, bytes(100_000), Barrier())])


def test_a_refused_command_holds_back_only_the_later_commands_of_its_own_session() -> None:
    large = [Item(1, number, 1, 0, bytes(MIB), Barrier()) for number in range(1, 21)]
    small = Item(1, 21, 1, 0, b"", Barrier())
    queue = ProposalQueue()
    refused = queue.add([*large, small, *items_of(Barrier(), session=2)])
    assert refused == [*large[MAX_PROPOSED_BYTES // MIB // 2 :], small]
    assert (len(queue), queue.lost) == (22 - len(refused), len(refused))
