"""The dense run of reads, in which Raft's leadership changes all the time.

A counter only grows, so a read is stale if it returns less than any program had seen when the read began. That check is
cheap enough for thousands of reads. The keys are checked by ``checkers/linearizability.py``.
"""

from __future__ import annotations

from contextlib import AbstractContextManager
from random import Random
from unittest.mock import patch

import trio

from tauraft import errors
from tauraft.core import Append, Message, Raft
from tauraft.facade.cluster import AsyncClient
from tauraft.simulator.world import SimulatedNode
from tauraft_primitives.counters.handle import AsyncCounter
from tests.simulator.chaos.dense.holds import passes
from tests.simulator.chaos.dense.lagging import use_lagging_members
from tests.simulator.chaos.dense.scene import Scene, Subject, tolerating_faults


class Reads(Subject):
    handles = (AsyncCounter,)
    favourite_faults = ("kill_leader", "power_off_leader", "isolate_leader", "elect_again_and_again", "pause_leader")
    think_s = 0.15

    def __init__(self, scene: Scene) -> None:
        super().__init__(scene)
        self._least = self._most = 0  # the bounds of the counter's value

    async def script(self) -> None:
        await self._read_at_a_new_leader()
        await self._cut_off_each_member()
        await use_lagging_members(self.scene)

    async def _read_at_a_new_leader(self) -> None:
        """Elect a member that has an acknowledged write, but does not know that the write is committed.

        The only other voter gets heartbeats but no entries, so the new leader can confirm reads but cannot commit.
        """
        world = self.scene.world
        old = await world.wait_for_leader()
        new, behind = (node for node in world.nodes if node is not old)
        async with self.scene.actor(host=old) as writer, self.scene.actor(host=new) as reader:
            await self._add(writer.cluster)
            world.network.set_faults(old.peer_id, new.peer_id, delay_s=(0.05, 0.05))
            with _losing_appends(behind):
                await self._add(writer.cluster)
                with self.scene.cut_off(old.peer_id):
                    await world.wait_until(lambda: world.leader is new)
                    await self._read(reader.cluster)
        world.calm_links()

    async def _cut_off_each_member(self) -> None:
        """Check that a remote client leaves a member that has lost the others, and keeps its session."""
        async with self.scene.actor() as client:
            hold = await client.cluster.lock("kept").acquire()
            for node in self.scene.world.nodes:
                await trio.sleep(1)
                with self.scene.cut_off(node.peer_id), trio.move_on_after(20) as waited:
                    await client.cluster.kv.put("served", b"", timeout=30)
                self.require(not waited.cancelled_caught, f"a client was not served while {node.peer_id} was cut off")
                self.require(passes(hold), f"a client lost its lock while {node.peer_id} was cut off")

    async def _add(self, cluster: AsyncClient) -> None:
        least = self._least + 1
        self._most += 1
        try:
            self._saw(await cluster.counter("grows").add(), least)
        except errors.TauraftError as error:
            self._most -= error.outcome == "not-applied"
            raise

    async def _read(self, cluster: AsyncClient) -> None:
        least = self._least
        with tolerating_faults():
            self._saw(await cluster.counter("grows").get(timeout=2), least)

    def _saw(self, value: int, least: int) -> None:
        self.require(least <= value <= self._most, f"the counter is {value}, but must be from {least} to {self._most}")
        self._least = max(self._least, value)

    async def step(self, cluster: AsyncClient, random: Random) -> None:
        key, note = self.scene.current("key", 2), self.scene.workload.note
        value, client = self.scene.unique("value").encode(), cluster.whoami().host
        match random.choice(("read", "read", "read", "read", "add", "get", "get", "put", "cas")):
            case "read":
                await self._read(cluster)
            case "add":
                await self._add(cluster)
            case "get":
                await note(client, "get", key, None, cluster.kv.get(key), lambda entry: entry and entry.value)
            case "put":
                await note(client, "put", key, value, cluster.kv.put(key, value), lambda revision: None)
            case _:
                entry = await cluster.kv.get(key, consistency="stale")
                old = None if entry is None else entry.value
                await note(client, "cas", key, (old, value), cluster.kv.cas(key, old, value), bool)

    async def judge(self, cluster: AsyncClient) -> None:
        self._saw(await cluster.counter("grows").get(), self._least)


def _losing_appends(node: SimulatedNode) -> AbstractContextManager[object]:
    """Drop the ``Append`` messages to ``node`` during the block, as a lossy network might."""
    step = Raft.step

    def step_unless_lost(raft: Raft, message: Message, reply_payload: bytes = b"") -> None:
        if not (isinstance(message, Append) and raft.me.peer_id == node.peer_id):
            step(raft, message, reply_payload)

    return patch.object(Raft, "step", step_unless_lost)
