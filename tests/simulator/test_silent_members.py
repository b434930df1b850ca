"""Tests which members keep a cluster at a low level, and that no client is served there. Covers: SAFETY 27."""

import re
from contextlib import suppress
from random import Random

import pytest
import trio

from tauraft.config import PRESETS
from tauraft.errors import Refused, TauraftError
from tauraft.facade import version_checks
from tauraft.limits import LOWEST_LEVEL
from tauraft.server.administration import report
from tauraft.server.replica import Timing
from tauraft.server.state_machine import levels
from tauraft.simulator.world import run_world
from tauraft_primitives.kv.messages import Get, Put
from tests.simulator.chaos.programs import Program

pytestmark = [pytest.mark.untimed, pytest.mark.usefixtures("old_levels")]
OLD = LOWEST_LEVEL - 1


async def level_at_start(world, host):
    """Start a program on ``host``, and return the cluster level that it finds."""
    found = []

    async def main(cluster, random):
        found.append((await cluster.status()).level)

    await Program(world, Random(0), [30], world.client(host=host)).run(main)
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


@pytest.mark.parametrize("has_old_leader", [False, True])
def test_no_client_is_served_beside_a_running_member_that_is_too_old(has_old_leader):
    async def story(world):
        first, second, old = world.nodes
        await run_old_cluster(world)
        async with world.client() as client:
            await client.submit(Put("key", b"old"))
        await upgrade(first, second)
        wanted = old if has_old_leader else first
        while (leader := await world.wait_for_leader()) is not wanted:
            with suppress(TauraftError):
                await leader.administration.call("transfer_leadership", {"to": wanted.peer_id})
            await trio.sleep(1)
        named = f": {first.replica.roster.name_of(old.replica.roster.me)}. A rolling upgrade works only from"
        async with world.client(host=first) as client:
            with pytest.raises(TauraftError, match=re.escape(named)):
                await client.submit(Put("key", b"new"), timeout_s=60)
            for is_stale in (False, True):
                with pytest.raises(TauraftError):
                    await client.query(Get("key"), is_stale=is_stale)
        assert any(named in warning for warning in report.warnings(first.replica))
        assert {node.replica.machine.state.level for node in world.nodes} == {OLD}
        await upgrade(old)
        assert await level_at_start(world, first) == levels.NEWEST

    run_world(0, story)


def test_a_new_cluster_names_a_founder_that_is_too_old():
    async def story(world):
        first, _, old = world.nodes
        old.newest_level = OLD
        world.start_all()
        await world.wait_until(lambda: first.replica and old.peer_id in first.replica.availability.gate.reason)

    run_world(0, story)


def test_a_program_refuses_to_start_on_an_old_member_that_serves(monkeypatch):
    monkeypatch.setattr(version_checks, "LOWEST_LEVEL", LOWEST_LEVEL)  # only the members are old

    async def story(world):
        await run_old_cluster(world)
        with pytest.RaisesGroup(
            pytest.RaisesExc(Refused, match="A rolling upgrade works only"), flatten_subgroups=True
        ):
            await level_at_start(world, world.nodes[0])

    run_world(0, story, replicas=1)


def test_the_stop_for_an_upgrade_of_old_data_expires_no_key():
    async def story(world):
        [node] = world.nodes
        await run_old_cluster(world)
        async with world.client() as client:
            await client.submit(Put("key", b"kept", ttl=100))
        await node.kill()
        await trio.sleep(200)
        await upgrade(node)
        async with world.client() as client:
            assert (await client.query(Get("key"))).value == b"kept"

    run_world(0, story, replicas=1)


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
            node.newest_level = LOWEST_LEVEL
        world.start_all()
        assert await level_at_start(world, dead) == LOWEST_LEVEL
        await dead.kill()
        await upgrade(first, second)
        await trio.sleep(120)
        assert await level_at_start(world, first) == LOWEST_LEVEL

    run_world(0, story)
