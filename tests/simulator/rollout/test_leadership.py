"""Tests that leadership moves to the newest release of a plugin, and stays there. Covers: SAFETY 118."""

import pytest
import trio

from tests.simulator.rollout.releases import deploy, start, start_with_canary

pytestmark = [pytest.mark.untimed, pytest.mark.simulation(seed=0), pytest.mark.usefixtures("rare_heartbeats")]


async def stays_with(world, node):
    await world.wait_until(lambda: world.leader is node, 5)
    term = node.replica.raft.term
    await trio.sleep(35)  # a silent member counts as dead after 30 s
    return world.leader is node and node.replica.raft.term == term


@pytest.mark.parametrize("edit", ["discount", "total", "tip", "note"])
async def test_an_idle_leader_hands_over_to_a_member_with_an_addition(world, edit):
    *_, canary = await start(world)
    await trio.sleep(30)
    await deploy(canary, edit)
    assert await stays_with(world, canary)


async def test_of_two_releases_that_each_lack_something_the_later_one_leads(world):
    _, first, second = await start(world)
    await deploy(first, "discount")
    assert await stays_with(world, first)
    await deploy(second, "refund")
    assert await stays_with(world, second)


async def test_a_release_that_replaces_a_method_leads(world):
    *_, canary = await start(world, "refund")
    await deploy(canary, "discount")
    assert await stays_with(world, canary)


async def test_a_member_with_a_method_leads_until_it_is_removed_everywhere(world):
    leader, second, last = await start(world, "refund")
    await deploy(second)
    assert await stays_with(world, leader)
    await deploy(leader)
    assert await stays_with(world, last)
    await deploy(last)
    assert await stays_with(world, await world.wait_for_leader())


async def test_an_operators_choice_holds_until_the_next_deployment(world):
    leader, follower, _ = await start_with_canary(world, "discount")
    assert await stays_with(world, leader)
    await deploy(follower, "discount")
    assert await stays_with(world, follower)


async def test_a_leader_that_was_relieved_does_not_get_the_leadership_back(world):
    *_, canary = await start(world)
    await deploy(canary, "discount")
    assert await stays_with(world, canary)
    await canary.administration.call("transfer_leadership", {})
    assert world.leader is not canary and await stays_with(world, world.leader)


@pytest.mark.parametrize("chosen", [1, 2])
async def test_a_transfer_without_a_name_prefers_the_newer_release(world, chosen):
    nodes = await start(world, "discount")
    await deploy(nodes[3 - chosen])
    await trio.sleep(3)
    await nodes[0].administration.call("transfer_leadership", {})
    assert world.leader is nodes[chosen]


async def test_a_dead_member_is_not_chosen_and_leads_again_after_its_return(world):
    *_, canary = await start(world)
    await deploy(canary, "discount")
    assert await stays_with(world, canary)
    await canary.kill()
    assert await stays_with(world, await world.wait_for_leader())
    canary.start()
    assert await stays_with(world, canary)
