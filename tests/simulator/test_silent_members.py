"""Tests which members keep a cluster at a low level, and that no program starts there. Covers: SAFETY 27."""

from random import Random

import pytest
import trio

from tauraft.config import PRESETS
from tauraft.errors import Refused
from tauraft.facade.version_checks import LEVEL_WAIT_S
from tauraft.limits import LOWEST_LEVEL
from tauraft.server.administration import report
from tauraft.server.replica import Timing
from tauraft.server.state_machine import levels
from tauraft.simulator.world import run_world
from tests.simulator.chaos.programs import Program

pytestmark = pytest.mark.untimed
OLD = LOWEST_LEVEL - 1


async def level_at_start(world, host):
    """Start a program on ``host``, and return the cluster level that it finds, or the error that refuses it."""
    found = []

    async def main(cluster, random):
        found.append((await cluster.status()).level)

    try:
        await Program(world, Random(0), [30], world.client(host=host)).run(main)
    except* Refused as group:
        found.append(group.exceptions[0])
    return found[0]


async def run_old_cluster(world):
    for node in world.nodes:
        node.newest_level = OLD
    world.start_all()
    await world.wait_until(
        lambda: all(node.replica and node.replica.machine.state.level == OLD for node in world.nodes)
    )


async def upgrade(*nodes):
    for node in nodes:
        await node.kill()
        node.newest_level = levels.NEWEST
        node.start()


@pytest.mark.parametrize("replicas", [3, 5])
@pytest.mark.parametrize("seed", range(4))
def test_a_new_cluster_serves_at_the_newest_level_whenever_it_loses_founders(seed, replicas):
    async def story(world):
        world.start_all()
        if seed:
            await world.wait_until(lambda: world.leader is not None)
            await trio.sleep(world.random.random() * 0.002 * seed)
        world.random.shuffle(nodes := list(world.nodes))
        for node in nodes[: replicas // 2]:
            await node.kill()
        assert await level_at_start(world, nodes[-1]) == levels.NEWEST

    run_world(seed, story, replicas=replicas)


@pytest.mark.parametrize("preset", PRESETS)
def test_old_data_is_served_at_the_newest_level_although_a_member_stays_away(preset):
    async def story(world):
        first, second, away = world.nodes
        world.timing = Timing(PRESETS[preset].heartbeat_s, PRESETS[preset].election_s)
        await run_old_cluster(world)
        await away.kill()
        await upgrade(first, second)
        assert await level_at_start(world, first) == levels.NEWEST
        away.start()
        await world.wait_until(
            lambda: away.replica is not None and away.replica.availability.missing_plugin is not None
        )
        await upgrade(away)
        assert await level_at_start(world, away) == levels.NEWEST

    run_world(0, story)


def test_a_start_fails_and_names_a_running_member_that_is_too_old():
    async def story(world):
        first, second, old = world.nodes
        await run_old_cluster(world)
        await upgrade(first, second)
        began_s = trio.current_time()
        refusal = await level_at_start(world, first)
        assert isinstance(refusal, Refused) and refusal.code == "older-members"
        assert trio.current_time() - began_s >= LEVEL_WAIT_S
        named = f": {first.replica.roster.name_of(old.replica.roster.me)}. A rolling upgrade works only from"
        assert named in str(refusal) and any(named in warning for warning in report.warnings(first.replica))
        assert {node.replica.machine.state.level for node in world.nodes} == {OLD}
        await upgrade(old)
        assert await level_at_start(world, first) == levels.NEWEST

    run_world(0, story)


def test_a_relayed_program_starts_although_its_member_has_not_applied_the_log():
    async def story(world):
        *others, lagging = world.nodes
        for node in others:
            node.start()
        leader = await world.wait_for_leader()
        await world.wait_until(lambda: leader.replica.machine.state.level == levels.NEWEST)
        world.network.cut(leader.peer_id, lagging.peer_id)
        lagging.start()
        await world.wait_until(lambda: lagging.is_up)
        assert await level_at_start(world, lagging) == levels.OLDEST  # the status is that of the member itself

    run_world(1, story)


def test_a_dead_member_keeps_the_level_of_a_cluster_that_serves():
    async def story(world):
        first, second, dead = world.nodes
        for node in world.nodes:
            node.newest_level = levels.PREVIOUS
        world.start_all()
        assert await level_at_start(world, dead) == levels.PREVIOUS
        await dead.kill()
        await upgrade(first, second)
        await trio.sleep(3 * LEVEL_WAIT_S)
        assert await level_at_start(world, first) == levels.PREVIOUS

    run_world(0, story)
