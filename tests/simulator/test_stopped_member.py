"""Tests that a member that has stopped applying stays a voting follower. Covers: SAFETY 27."""

from unittest.mock import patch

import pytest
import trio

from tauraft.errors import PluginMissing
from tauraft.server.state_machine import Verdict
from tauraft.server.state_machine.divergence import pack_parts
from tauraft.simulator.agreement import Agreement
from tauraft.util.names import SYSTEM
from tauraft_primitives.kv.messages import Put
from tests.simulator.edits.bookings import NAME, Book, Code, bookings
from tests.simulator.plugin_upgrades import NAME as ADDED, TallyV1

pytestmark = [pytest.mark.untimed, pytest.mark.simulation(seed=0), pytest.mark.usefixtures("before_effects")]
ORIGINAL, OTHER_ROWS, OTHER_PUTS = bookings(Code()), bookings(Code(notes=1)), bookings(Code(puts=1))


@pytest.fixture(autouse=True)
def states_may_differ():
    with patch.object(Agreement, "report", lambda *_: None):
        yield


async def roll_back(world, plugin):
    """Add a plugin after a booking, and restart a follower with only ``plugin``. Return the leader and that follower."""
    world.plugins, world.snapshot_commands = [ORIGINAL, TallyV1], 100_000
    late = world.nodes[0]
    late.plugins = [ORIGINAL]
    world.start_all()
    async with world.client() as client:
        await client.submit(Book("seat"))
        for _ in range(2):  # the first checkpoint is not compared, because it covers the entries of level 1
            await trio.sleep(1)
            await client.submit(Put("causes a checkpoint", b""))
    await restart(late, world.plugins)
    await world.wait_until(lambda: late.replica and ADDED in late.replica.machine.system.manifest)
    leader = await world.wait_for_leader()
    follower = next(node for node in world.nodes if node is not leader)
    await restart(follower, [plugin])
    await world.wait_until(lambda: follower.replica and follower.replica.availability.missing_plugin)
    return leader, follower


async def restart(node, plugins):
    await node.kill()
    node.plugins = plugins
    node.start()


async def check_that_it_counts(world, leader, follower):
    await next(node for node in world.nodes if node not in (leader, follower)).kill()
    async with world.client(host=leader) as client:
        await client.submit(Book("another seat"))


async def test_a_member_that_cannot_load_its_repair_votes_and_says_what_it_lacks(world):
    leader, follower = await roll_back(world, OTHER_PUTS)
    assert ADDED in follower.replica.availability.suspension.reason
    await world.wait_until(lambda: not leader.replica.roster.runs_all(follower.replica.roster.me), 5)
    await check_that_it_counts(world, leader, follower)


async def test_a_stopped_member_neither_repairs_itself_nor_halts_after_a_verdict(world):
    _, follower = await roll_back(world, ORIGINAL)
    applying, checkpoints = follower.replica.applying, follower.replica.machine.answers.checkpoints
    index, _ = checkpoints.answer(0)
    for part in SYSTEM, NAME:
        assert not applying.compare_with_majority(Verdict(index, pack_parts({**checkpoints.parts(index), part: b"?"})))
        assert not applying.is_resyncing


async def test_the_rows_of_a_stopped_member_do_not_suspend_a_plugin(world):
    leader, follower = await roll_back(world, OTHER_ROWS)
    await check_that_it_counts(world, leader, follower)
    await trio.sleep(5)
    assert not leader.replica.machine.system.manifest[NAME].suspended


async def test_a_stopped_member_keeps_the_entries_that_its_core_has_yet_to_read(world):
    leader, follower = await roll_back(world, ORIGINAL)
    index = await leader.replica.compaction.take()
    await follower.kill()
    with patch("tauraft.core.log.RaftLog.has_committed", lambda log: False):  # as if the backlog took long to read
        follower.start()
        await world.wait_until(lambda: follower.replica)
        follower.replica.compaction._retention.compact_to = lambda snapshot, *_: snapshot  # as after large writes
        follower.replica.applying.stop(PluginMissing("the first entry needs a plugin"))
        await world.wait_until(lambda: follower.replica.snapshots.stored())
        await trio.sleep(0.5)
    await world.wait_until(lambda: follower.replica.log.store.first_index > index)
    await check_that_it_counts(world, leader, follower)
