"""Freezes a node of a healthy cluster, and checks that a standby of that node keeps its lock (SAFETY 97)."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from typing import Final

import trio

from tauraft.facade.cluster import AsyncClient
from tauraft.simulator.world import SimulatedNode, World
from tests.simulator.chaos.holders import _passes_check
from tests.simulator.chaos.programs import Program
from tests.simulator.chaos.workload import Workload

TTL_S: Final = 10.0
SHORT_TTL_S: Final = 2.0


def can_spare_a_node(world: World) -> bool:
    """Return whether at least three members vote, and all members are up."""
    leader = world.leader
    if leader is None or leader.replica is None or not all(node.is_up for node in world.nodes):
        return False
    membership = leader.replica.raft.membership
    return len(membership.voters) == len(world.nodes) >= 3 and not membership.is_joint


async def freeze_beside_a_holder(
    node: SimulatedNode, random: Random, *, is_killed: bool, workloads: Sequence[Workload] = ()
) -> None:
    """Freeze ``node`` for longer than a TTL, and then resume it or restart it. No other fault may be under way."""
    world = node.world

    async def hold_a_lock(cluster: AsyncClient, random: Random) -> None:
        hold = await cluster.lock(f"beside {program.name}").acquire()
        # A short TTL need not outlast an election. Without one, the session's own renewal must cause the move.
        ttl_s = None if node is world.leader else SHORT_TTL_S
        short = await cluster.lock(f"briefly beside {program.name}", ttl=ttl_s).acquire()
        await trio.sleep(random.uniform(0, TTL_S / 3))
        node.pause()
        await trio.sleep(TTL_S + 1)
        assert _passes_check(hold), f"a standby of the frozen {node.peer_id} lost its lock beside a healthy majority"
        assert _passes_check(short), f"a standby left the frozen {node.peer_id} too late for a TTL of {ttl_s} s"
        await short.release()
        if is_killed:
            await node.kill()
            node.start()
        node.resume()
        session = cluster._caller.session.id
        await world.wait_until(lambda: node.is_up and session in node.service._by_session)
        await hold.verify()
        await hold.release()

    program = Program(world, random, [TTL_S], world.client(host=node))
    for workload in workloads:
        workload.spared.add(program.name)
    await program.run(hold_a_lock)
