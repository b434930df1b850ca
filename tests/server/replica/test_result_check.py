"""Tests what a replica does when its plugin has other effects than the log's receipts say (SAFETY 99)."""

from contextlib import suppress

import pytest
import trio

from tauraft.errors import PluginSuspended, Suspended
from tauraft.server.replica.result_check import DIFFERED_AGAIN
from tauraft.storage.snapshot_store import SnapshotNotFound
from tauraft_primitives.kv.messages import Get, Put
from tauraft_primitives.locks.messages import Acquire, Info
from tests.simulator.edits.bookings import NAME, Book, Code, bookings
from tests.simulator.edits.customers import Customers
from tests.simulator.helpers import ask_stale

pytestmark = [pytest.mark.untimed, pytest.mark.simulation(seed=1), pytest.mark.usefixtures("before_effects")]


async def start_with_edited_follower(world, usual, edited):
    """Return the follower that runs ``edited``, and a client of the leader."""
    *healthy, follower = world.nodes
    world.plugins, follower.plugins = (bookings(usual),), (bookings(edited),)
    for node in healthy:
        node.start()
    leader = await world.wait_for_leader()
    follower.start()
    await world.wait_until(lambda: follower.is_up and follower.replica.machine.receipts.third_party)
    await trio.sleep(1)
    return follower, await Customers(world).connect(leader)


async def restart_alone_with_a_difference(world):
    """Return a member whose replay has written a key too many, and that cannot reach a healthy member."""
    follower, client = await start_with_edited_follower(world, Code(), Code())
    await client.submit(Book("a"))
    for _ in range(3):  # a later write to the log records that the booking is committed
        await client.submit(Put("later", b""))
    for node in world.nodes:
        await node.kill()
    follower.plugins = (bookings(Code(puts=1)),)
    follower.start()
    await world.wait_until(lambda: follower.is_up and follower.replica.machine.receipts.difference)
    return follower


async def until_resynced(world, node):
    generation = node.replica.machine.generation
    await world.wait_until(lambda: node.replica.machine.generation > generation)


async def test_a_running_follower_with_shifted_revisions_knows_the_lock_of_a_new_session(world):
    follower, client = await start_with_edited_follower(world, Code(), Code(revisions=1))
    reader = await Customers(world).connect(follower)
    await reader.opened()
    await client.submit(Book("a"))
    holder = await Customers(world).connect(world.leader)
    grant = await holder.submit(Acquire("lock"), waits=True)
    with suppress(Suspended):
        assert (await reader.query(Info("lock"))).token == grant.token
    await trio.sleep(2)
    assert (await reader.query(Info("lock"))).token == grant.token


async def test_a_replay_with_a_difference_answers_no_stale_read(world):
    client = await Customers(world).connect(await restart_alone_with_a_difference(world))
    with pytest.raises(Exception, match="was edited or is not deterministic"):
        await ask_stale(client, Get("a/0"))


@pytest.mark.slow
async def test_a_replay_with_a_difference_is_not_stored_in_a_snapshot(world):
    member = await restart_alone_with_a_difference(world)
    with pytest.raises(SnapshotNotFound, match="until it has fetched the leader's state"):
        await member.replica.snapshots.take(member.replica.machine, lambda: True)
    await member.kill()
    member.plugins = None
    world.start_all()
    client = await Customers(world).connect(member)
    assert await client.query(Get("a/0")) is None


async def test_a_plugin_is_suspended_at_its_second_difference(world):
    follower, client = await start_with_edited_follower(world, Code(), Code(puts=1))
    for name in "ab":
        await client.submit(Book(name))
        await until_resynced(world, follower)
        await trio.sleep(2)
    with pytest.raises(PluginSuspended, match=f"{NAME}.*{DIFFERED_AGAIN}"):
        await client.submit(Book("c"))
    reader = await Customers(world).connect(follower)
    assert await reader.query(Get("b/0")) is None


async def test_a_follower_that_differs_only_in_a_plugins_timers_fetches_the_state(world):
    follower, client = await start_with_edited_follower(world, Code(timers=1, lapse_s=600), Code(timers=1, lapse_s=900))
    await client.submit(Book("a"))
    await trio.sleep(1)
    await client.submit(Put("the first entry of a second has a checkpoint", b""))
    await until_resynced(world, follower)
    await trio.sleep(1)
    assert follower.replica.machine.applied_index == world.leader.replica.machine.applied_index
    world.observe()


async def test_a_timer_that_only_a_follower_has_does_not_shift_the_token_that_it_grants(world):
    follower, client = await start_with_edited_follower(world, Code(), Code(timers=3, lapse_s=0.3))
    holder = await Customers(world).connect(follower)
    await holder.opened()
    await client.submit(Book("a"))
    await trio.sleep(0.4)
    grant = await holder.submit(Acquire("lock"), waits=True)
    assert (await client.query(Info("lock"))).token == grant.token
