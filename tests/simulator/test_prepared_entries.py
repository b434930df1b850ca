"""Tests how a leader proposes prepared entries. Covers: SAFETY 113."""

import pytest
import trio

from tauraft.commands import Get, Put
from tauraft.server.replica.proposing.preparing import COMMIT_WINDOW_NS
from tauraft.server.state_machine import PIECE_BYTES, decode_batch
from tests.server.state_machine.effects.shop import NAME, Shop
from tests.simulator.helpers import started

pytestmark = [pytest.mark.untimed, pytest.mark.simulation(seed=0)]


async def start(world, *, is_far=False):
    world.plugins, world.snapshot_commands = [Shop], 100_000
    for node in world.nodes:
        node.is_far = is_far
    leader, *_ = await started(world)
    world.calm_links()
    await trio.sleep(COMMIT_WINDOW_NS / 1e9 if is_far else 0)
    return leader


def shop_on(node):
    return node.replica.machine.state.fsms[NAME]


def batches_after(node, index):
    log = node.replica.raft.log
    return [decode_batch(entry.data) for entry in log.entries(index + 1, log.commit + 1, 1 << 30)]


async def test_handlers_that_are_not_deterministic_give_every_member_the_same_rows(world):
    await start(world)
    async with world.client() as client:
        codes = sorted([await client.submit(Shop.new_code()) for _ in range(5)])
    for node in world.nodes:
        await node.kill()
    await started(world)
    assert [list(shop_on(node).codes) for node in world.nodes] == [codes] * 3


async def test_over_a_slow_network_several_prepared_entries_are_in_flight_and_see_each_other(world):
    leader, totals, most = await start(world, is_far=True), [], 0
    async with world.client(home=leader) as client, trio.open_nursery() as tasks:
        await client.submit(Put("k", b""))

        async def add():
            totals.append(await client.submit(Shop.add(0, 1)))

        for _ in range(60):
            tasks.start_soon(add)
            tasks.start_soon(client.submit, Put("k", b""))
            await trio.sleep(0.01)
            most = max(most, sum(one.prepared is not None for one in leader.replica.proposer.preparing._in_flight))
    assert sorted(totals) == list(range(1, 61)) and most > 2


async def test_no_plain_entry_passes_a_timer_that_an_entry_in_flight_has_set(world):
    leader = await start(world, is_far=True)
    async with world.client(home=leader) as client:
        await client.submit(Put("k", b""))
        async with trio.open_nursery() as tasks:
            tasks.start_soon(client.submit, Shop.add_later(0, 0.01))
            await trio.sleep(0.03)
            await client.submit(Put("total/0", b"later"))
        await trio.sleep(1)
    assert shop_on(leader).totals[0] == 1 and leader.replica.machine.runner.answer(Get("total/0")).value == b"later"


async def test_commands_of_bundled_plugins_are_logged_as_they_are(world):
    leader = await start(world)
    async with world.client(home=leader) as client:
        await client.submit(Put("k", b""))
        index = leader.replica.machine.applied_index
        await client.submit(Put("large", bytes(200_000), ttl=0.1))
        await trio.sleep(1)
        assert {batch.is_plain for batch in batches_after(leader, index)} == {True}


async def test_large_effects_are_spread_over_entries_and_appear_at_once(world):
    leader = await start(world)
    async with world.client(home=leader) as client:
        await client.submit(Put("k", b""))
        index, counts = leader.replica.machine.applied_index, set()
        leader.replica.machine.listeners.on_changes.append(lambda frames: counts.add(len(shop_on(leader).pages)))
        await client.submit(Shop.publish(0, bytes(PIECE_BYTES // 4), 9))
        assert [batch.piece for batch in batches_after(leader, index) if batch.effects] == [(0, 3), (1, 3), (2, 3)]
    await trio.sleep(1)
    assert counts == {9} and [len(shop_on(node).pages) for node in world.nodes] == [9] * 3


async def test_a_new_cluster_stores_the_schemas_of_all_plugins_in_one_entry(world):
    leader = await start(world)
    log = leader.replica.raft.log
    describing = [entry for entry in log.entries(log.first_index, log.commit + 1, 1 << 30) if b"Describe" in entry.data]
    assert len(describing) == 1 and NAME in leader.replica.machine.system.schemas
