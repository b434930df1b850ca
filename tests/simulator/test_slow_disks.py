"""Members whose disks are slow, in whole simulated clusters."""

from __future__ import annotations

import trio

from tauraft.simulator.world import SimulatedClient, World, run_world
from tauraft_primitives.kv.messages import Put


async def time_of_put_s(client: SimulatedClient) -> float:
    began_s = trio.current_time()
    await client.submit(Put("key", b"value"))
    return trio.current_time() - began_s


def test_a_write_waits_for_a_slow_leader_and_for_a_slow_majority_but_not_for_one_slow_follower() -> None:
    async def story(world: World) -> None:
        world.start_all()
        leader = await world.wait_for_leader()
        one, other = [node for node in world.nodes if node is not leader]
        async with world.client(has_choice=True) as client:
            await client.opened()
            for slow, waits in (([one], False), ([one, other], True), ([leader], True), ([], False)):
                await trio.sleep(2)
                for node in world.nodes:
                    node.slow_disk((lambda: 0.4) if node in slow else None)
                assert (await time_of_put_s(client) >= 0.4) is waits, [node.peer_id for node in slow]

    run_world(0, story)
