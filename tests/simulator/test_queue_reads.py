"""Tests that reading a queue writes no log entry, and shows nothing overdue. Covers: SAFETY 52."""

from __future__ import annotations

from datetime import UTC, datetime
from unittest.mock import patch

import pytest
import trio

from tauraft.limits import SECOND_NS
from tauraft.server.replica.proposing.proposer import Proposer
from tauraft.simulator.world import SimulatedClient, World
from tauraft_primitives.queues.messages import Dead, Enqueue, Length, ListQueues, Peek, ReadStats, TakeItems

pytestmark = [pytest.mark.untimed, pytest.mark.simulation(seed=1)]
at_each_role = pytest.mark.parametrize("role", ["leader", "follower"])


async def connect(world: World, role: str) -> SimulatedClient:
    world.start_all()
    leader = await world.wait_for_leader()
    await trio.sleep(1)
    home = next(node for node in world.nodes if (node is leader) == (role == "leader"))
    client = await world.client(home=home, ttl_s=600).__aenter__()
    await client.opened()
    return client


@at_each_role
async def test_reads_of_a_quiet_queue_write_nothing_and_report_current_times(world: World, role: str) -> None:
    client = await connect(world, role)
    await client.submit(Enqueue("q", b"", "claimed"))
    await client.submit(TakeItems("q", visibility=60))
    await client.submit(Enqueue("q", b"", "delayed", delay=30, ttl=90))
    assert world.leader is not None and world.leader.replica is not None
    raft, began_s = world.leader.replica.raft, trio.current_time()
    last_index = raft.last_index
    for _ in range(3):
        await trio.sleep(0.7)
        for query in (Peek("q"), Length("q"), Dead("q", 10), ListQueues()):
            await client.query(query)
        stats = await client.query(ReadStats("q"))
        claimed, delayed = [(await client.query(Peek("q", id))).info for id in ("claimed", "delayed")]
        assert (stats.ready, stats.delayed, stats.claimed) == (0, 1, 1)
        passed_s = [stats.oldest_age, claimed.age, 60 - claimed.due_in, 30 - delayed.due_in, 90 - delayed.expires_in]
        assert passed_s == pytest.approx([trio.current_time() - began_s] * 5, abs=0.1)
    assert raft.last_index == last_index


@pytest.mark.parametrize("deadline", ["claim", "delay", "date", "ttl"])
@at_each_role
async def test_a_read_waits_for_a_late_entry_that_changes_the_item(world: World, role: str, deadline: str) -> None:
    client = await connect(world, role)
    date = datetime.fromtimestamp(world.nodes[0].clock.wall_ns() / SECOND_NS + 1, UTC)
    options = {"claim": {}, "delay": {"delay": 1}, "date": {"at": date}, "ttl": {"ttl": 1}}[deadline]
    await client.submit(Enqueue("q", b"", "item", **options))
    if deadline == "claim":
        await client.submit(TakeItems("q", visibility=1))
    await trio.sleep(0.92)
    await client.submit(Enqueue("other", b""))  # the applied time is now within the read lag of the deadline
    found = {}

    async def read(query: ReadStats | Peek) -> None:
        found[type(query)] = await client.query(query, 30)

    async with trio.open_nursery() as nursery:
        with patch.object(Proposer, "propose", lambda proposer, is_settled: proposer.propose_nothing()):
            await trio.sleep(0.5)
            nursery.start_soon(read, ReadStats("q"))
            nursery.start_soon(read, Peek("q", "item"))
            await trio.sleep(1)
    stats = found[ReadStats]
    assert (stats.ready, stats.delayed, stats.claimed) == (0 if deadline == "ttl" else 1, 0, 0)
    assert found[Peek].info.state == ("expired" if deadline == "ttl" else "ready")


@at_each_role
async def test_stats_count_an_item_as_ready_for_a_caller_that_has_slept_for_its_delay(world: World, role: str) -> None:
    async def check() -> None:
        assert (await client.query(ReadStats("q"))).ready == 1

    client = await connect(world, role)
    await client.submit(Enqueue("q", b"", delay=0.06))  # the applied time stays within the read lag
    async with trio.open_nursery() as nursery:
        with patch.object(Proposer, "propose", lambda proposer, is_settled: proposer.propose_nothing()):
            await trio.sleep(0.06)
            nursery.start_soon(check)
            await trio.sleep(0.05)
