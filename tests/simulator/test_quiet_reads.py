"""Tests that reads on a quiet cluster write no log entries, and still follow the time. Covers: SAFETY 52."""

from __future__ import annotations

from contextlib import AbstractContextManager
from unittest.mock import patch

import pytest
import trio

from tauraft.server.replica.proposing.proposer import Proposer
from tauraft.simulator.world import SimulatedClient, World
from tauraft_integrations.windows import Hit, Kind, Look
from tauraft_primitives.kv.messages import Get, GetMany, Items, Put, Sizes

pytestmark = pytest.mark.untimed
at_each_role = pytest.mark.parametrize("is_at_leader", [False, True], ids=["follower", "leader"])


async def start(world: World, *, is_at_leader: bool) -> SimulatedClient:
    """Start three members, and return a client whose session needs no keepalive during the test."""
    world.start_all()
    leader = await world.wait_for_leader()
    await trio.sleep(1)
    home = leader if is_at_leader else next(node for node in world.nodes if node is not leader)
    client = await world.client(home=home, ttl_s=600).__aenter__()
    await client.opened()
    return client


def last_index(world: World) -> int:
    assert world.leader is not None and world.leader.replica is not None
    return world.leader.replica.raft.last_index


@at_each_role
@pytest.mark.simulation(seed=1)
async def test_reads_of_a_key_with_a_ttl_write_nothing_and_report_the_time_left(
    world: World, is_at_leader: bool
) -> None:
    client = await start(world, is_at_leader=is_at_leader)
    await client.submit(Put("key", b"value", ttl=60))
    deadline_s, before = trio.current_time() + 60, last_index(world)
    for _ in range(3):
        await trio.sleep(0.5)
        assert await client.query(GetMany(("key",))) == (b"value",)
        for entry in (await client.query(Get("key")), *await client.query(Items()), *await client.query(Sizes())):
            assert entry is not None
            assert entry.expires_in == pytest.approx(deadline_s - trio.current_time(), abs=0.05)
    assert last_index(world) == before


def proposing_nothing() -> AbstractContextManager[object]:
    return patch.object(Proposer, "propose", lambda proposer, is_settled: proposer.propose_nothing())


@pytest.mark.parametrize(("read", "missing"), [(Get("key"), None), (GetMany(("key",)), (None,))], ids=["get", "many"])
@at_each_role
@pytest.mark.simulation(seed=1)
async def test_a_key_is_missing_for_a_caller_that_has_slept_for_its_ttl(
    world: World, is_at_leader: bool, read: Get | GetMany, missing: object
) -> None:
    async def check() -> None:
        assert await client.query(read) == missing

    client = await start(world, is_at_leader=is_at_leader)
    await client.submit(Put("key", b"", ttl=1))
    async with trio.open_nursery() as nursery:
        with proposing_nothing():
            await trio.sleep(1)
            nursery.start_soon(check)
            await trio.sleep(0.05)


@pytest.mark.parametrize(("kind", "count"), [("moving", 1), ("sliding", 0)])
@pytest.mark.simulation(seed=1)
async def test_a_look_at_a_window_writes_an_entry_only_to_lower_a_count(world: World, kind: Kind, count: int) -> None:
    client = await start(world, is_at_leader=False)
    for _ in range(2):
        await client.submit(Hit("ada", kind, 2))
        await trio.sleep(0.8)
    before = last_index(world)
    assert ((await client.query(Look("ada", kind))).count, last_index(world)) == (2, before)
    await trio.sleep(0.8)
    assert ((await client.query(Look("ada", kind))).count, last_index(world)) == (count, before + 1)
