"""Provides scripts in which a client uses a member that is behind the others, or moves to such a member."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any
from unittest.mock import patch

import trio

from tauraft.simulator.world import SimulatedNode
from tauraft.transport.memory import MemoryTransport
from tests.simulator.chaos.dense.holds import passes
from tests.simulator.chaos.dense.scene import Actor, Scene, tolerating_faults


async def use_lagging_members(scene: Scene) -> None:
    for script in (_read_after_a_move, _watch_after_a_move, _read_beside_a_slow_read, _skip_a_grant):
        leader = await scene.world.wait_for_leader()
        follower = next(node for node in scene.world.nodes if node is not leader)
        async with scene.actor(host=leader) as writer, scene.actor(has_choice=False) as client:
            await script(scene, leader, follower, writer, client)
        await trio.sleep(2)


@asynccontextmanager
async def _on(node: SimulatedNode, client: Actor) -> AsyncIterator[None]:
    """Close the client's link, and let it reach only ``node`` during the block."""
    connect = MemoryTransport.connect

    async def redirect(transport: MemoryTransport, namespace: str, **target: Any) -> Any:
        if transport.peer_id == client.name:
            target = {"peer_id": node.peer_id, "addresses": [f"/memory/{node.peer_id}"]}
        return await connect(transport, namespace, **target)

    with patch.object(MemoryTransport, "connect", redirect):
        client.close_link()
        await trio.sleep(0.3)
        assert client.cluster._caller.session.replica == node.peer_id
        yield


async def _read_after_a_move(
    scene: Scene, leader: SimulatedNode, follower: SimulatedNode, writer: Actor, client: Actor
) -> None:
    async with _on(leader, client):
        hold = await client.cluster.lock("moved").acquire()
        await trio.sleep(1)
    with scene.cut_off(follower.peer_id):
        await scene.world.wait_until(lambda: follower.replica is not None and follower.replica.roster.leader is None)
        await writer.cluster.kv.put("seen", b"")
        seen = await client.cluster.kv.get("seen")
        async with _on(follower, client):
            with tolerating_faults():
                found = await client.cluster.kv.get("seen", consistency="stale", timeout=0.5)
                scene.require(found == seen, "a stale read returned less than its client had seen")
    await client.cluster.barrier()
    scene.require(passes(hold), "a client lost its lock by moving to a member that lags")


async def _watch_after_a_move(
    scene: Scene, leader: SimulatedNode, follower: SimulatedNode, writer: Actor, client: Actor
) -> None:
    async with client.cluster.kv.watch("moving") as watch:
        async with _on(leader, client):
            await trio.sleep(0.5)
        with scene.cut_off(follower.peer_id):
            await writer.cluster.kv.put("moving", b"first")
            await watch.next(10)
            async with _on(follower, client):
                pass
        revision = await writer.cluster.kv.put("moving", b"second")
        event = await watch.next(10)
        scene.require(event.revision == revision, f"a watch that had moved delivered {event} again")


async def _read_beside_a_slow_read(
    scene: Scene, leader: SimulatedNode, follower: SimulatedNode, writer: Actor, client: Actor
) -> None:
    async with _on(follower, client), trio.open_nursery() as nursery:
        await client.cluster.barrier()
        scene.world.network.set_faults(leader.peer_id, follower.peer_id, delay_s=(0.2, 0.2))
        for pause_s in (0.1, 0.3):  # the leader may send a heartbeat over the slow link before it answers
            nursery.start_soon(client.cluster.counter("slow").get)
            await trio.sleep(pause_s)
            value = await writer.cluster.counter("slow").add()
            scene.require(await client.cluster.counter("slow").get() == value, "a read used an earlier read's index")
    scene.world.calm_links()


async def _skip_a_grant(
    scene: Scene, leader: SimulatedNode, follower: SimulatedNode, writer: Actor, client: Actor
) -> None:
    """Grant a lock in an entry that the waiter's member never applies, because it gets a snapshot instead."""
    hold = await writer.cluster.lock("skipped").acquire()
    assert leader.replica is not None
    raft = leader.replica.raft
    async with _on(follower, client), trio.open_nursery() as nursery:
        nursery.start_soon(client.cluster.lock("skipped").acquire)
        await trio.sleep(0.5)
        with scene.cut_off(follower.peer_id):
            await hold.release()
            granted_at = raft.last_index
            while raft.log.first_index <= granted_at:
                await writer.cluster.kv.put("filler", bytes(4_000))
        nursery.cancel_scope.deadline = trio.current_time() + 10
    scene.require(not nursery.cancel_scope.cancelled_caught, "a waiter never learned of its grant")
