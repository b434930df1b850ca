"""Tests that a cluster elects a leader quickly after a full restart, and that a follower's restart deposes no
leader.
"""

from __future__ import annotations

import pytest
import trio

from tauraft.core.membership import MembershipChange, Step, StepKind
from tauraft.core.messages import Member
from tauraft.simulator.world import TIMING, World, run_world
from tests.tiers import seeds

pytestmark = pytest.mark.untimed


@pytest.mark.slow
@pytest.mark.parametrize(("replicas", "away"), [(3, 0), (3, 1), (5, 0), (5, 2)])
def test_a_restarted_cluster_elects_a_leader_before_the_election_timeout(replicas: int, away: int) -> None:
    took = []

    async def story(world: World) -> None:
        world.start_all()
        leader = await world.wait_for_leader()
        if world.random.random() < 0.5:  # after a change, nodes must apply their log to know the voters
            assert leader.replica is not None
            index = leader.replica.intake.propose_change(
                MembershipChange((Step(StepKind.ADD_LEARNER, Member("z", 1)),))
            )
            await world.wait_until(
                lambda: all(node.replica and node.replica.machine.applied_index >= index for node in world.nodes)
            )
        for node in world.nodes:
            await node.cut_power()
        first, *rest = world.random.sample(world.nodes, replicas - away)
        first.start()
        await trio.sleep(world.random.uniform(0, 0.5))
        began = trio.current_time()
        for node in rest:
            node.start()
        await world.wait_for_leader()
        took.append(trio.current_time() - began)

    for seed in range(12):
        run_world(seed, story, replicas=replicas)
    assert max(took) < (TIMING.election_s / 2 if away else TIMING.heartbeat_s), sorted(took)


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(10, before_soak=4))
@pytest.mark.simulation
async def test_a_restarted_follower_does_not_depose_the_leader(world: World, seed: int) -> None:
    world.start_all()
    leader = await world.wait_for_leader()
    assert leader.replica is not None
    await trio.sleep(world.random.uniform(1, 5))
    term = leader.replica.raft.term
    for _ in range(5):
        for node in world.nodes:
            if node is not leader:
                await node.kill()
                node.start()
                await trio.sleep(world.random.uniform(0, 2))
    assert leader.replica.roster.is_leader and leader.replica.raft.term == term
