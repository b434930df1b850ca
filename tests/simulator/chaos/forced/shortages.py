"""Provides the steps in which a member's process runs out of file descriptors. A member that stops fails the run."""

from __future__ import annotations

import errno
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from unittest import mock

import trio

from tauraft.simulator.world import SimulatedNode
from tauraft_primitives.kv.messages import Put
from tests.simulator.chaos.forced.script import Stage, forces


@asynccontextmanager
async def _without_descriptors(stage: Stage, node: SimulatedNode) -> AsyncIterator[None]:
    """Keep the node from listing its snapshots, from the start of the block until 3 s after its first attempt."""
    real, refused = node.disk.list_directory, []

    def refuse(path: str) -> list[str]:
        if "/snapshots" not in path:
            return real(path)
        refused.append(path)
        raise OSError(errno.EMFILE, "Too many open files", path)

    with mock.patch.object(node.disk, "list_directory", refuse):
        yield
        await stage.world.wait_until(lambda: bool(refused))
        await trio.sleep(3)
    assert len(refused) < 500, "the node tries again without a pause"


async def _send_snapshot(stage: Stage, follower: SimulatedNode, short: SimulatedNode) -> None:
    leader, behind = stage.leader.replica, follower.replica
    assert leader is not None and behind is not None
    stage.isolate(follower.peer_id)
    async with stage.client(host=stage.leader) as client:
        while leader.raft.log.first_index <= behind.raft.last_index + 1:
            await client.submit(Put("filler", stage.random.randbytes(4_000)))
    async with _without_descriptors(stage, short):
        stage.world.network.heal()
    assert behind.raft.last_index < leader.raft.log.first_index, "the shortage has not delayed the snapshot"
    wanted = leader.machine.applied_index
    await stage.world.wait_until(lambda: behind.machine.applied_index >= wanted)


@forces("snapshot installed from the leader")
async def offer_a_snapshot(stage: Stage) -> None:
    await _send_snapshot(stage, stage.followers[0], short=stage.leader)


@forces("snapshot installed from the leader")
async def fetch_a_snapshot(stage: Stage) -> None:
    await _send_snapshot(stage, stage.followers[0], short=stage.followers[0])
