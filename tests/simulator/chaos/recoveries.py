"""Lets a majority of the voters lose their disks while a client writes, and recovers a running survivor (SAFETY 58).

The operator tries the real ``recover`` call on one survivor after another. The new cluster must have every write that
any survivor had applied. The simulated nodes have no formation, so the other survivors then join with empty disks.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import closing, suppress
from itertools import count, cycle
from random import Random
from typing import Any, Final

import trio

from tauraft.core import Member, Membership
from tauraft.errors import Refused, TauraftError
from tauraft.node import new_cluster
from tauraft.server.replica import Progress, SnapshotMover, run_at_once
from tauraft.server.state_machine import choose_floor
from tauraft.server.state_machine.replay.recovery import RecoveryMachine
from tauraft.simulator.world import SimulatedClient, SimulatedNode, World
from tauraft.storage.member_record import load_member, save_member
from tauraft.storage.segment_log import SegmentLog
from tauraft.storage.snapshot_store import SnapshotStore
from tauraft_primitives.kv.messages import Get, Put
from tests.simulator.chaos.programs import SESSION_TTLS_S
from tests.simulator.chaos.workload import Workload

ACCEPTED_WITHIN_S: Final = 60.0


class Recoverer:
    """Takes the place of ``node.live_recovery.LiveRecovery``, which needs a real data directory."""

    def __init__(self, node: SimulatedNode) -> None:
        self.node, self.is_requested, self._successor = node, trio.Event(), b""

    async def compare_with_backups(self, replica: object) -> dict[str, object]:
        return {}

    def must_be_possible(self) -> None:
        pass

    def request(self, successor: bytes, arguments: Mapping[str, Any], description: Mapping[str, Any]) -> None:
        self._successor = successor
        self.is_requested.set()

    def outcome(self, successor: bytes) -> None:
        return None

    async def run(self) -> None:
        """Replace the stopped node's disk by one with the new cluster, which begins from the node's whole log."""
        node, world = self.node, self.node.world
        folder = node.make_folder(world.namespace)

        def mover() -> SnapshotMover:
            return SnapshotMover(SnapshotStore(f"{folder}/snapshots", files=node.disk), node.clock, run_at_once)

        def make_log() -> SegmentLog:
            return SegmentLog(f"{folder}/log", files=node.disk, segment_bytes=world.segment_bytes)

        machine = RecoveryMachine(world.registry(node.plugins, node.newest_level))
        record = load_member(node.disk, folder)
        assert record is not None
        machine.membership = Membership(voters=frozenset(record.founders))
        progress = Progress(node.clock.monotonic_ns, world.namespace, "applying the log", "entries")
        with closing(make_log()) as log:
            await new_cluster.apply_whole_log(machine, log, mover(), folder, progress)
        await node.lose_disk()
        node.make_folder(world.namespace)
        me, floor = _member(node), choose_floor(machine.state.revision, node.clock.wall_ns(), machine.state.wall_ns)
        await new_cluster.write_first_state(new_cluster.OldState(machine, ""), me, floor.revision, mover(), make_log)
        world.clusters[world.namespace] = self._successor, (me,)
        save_member(node.disk, folder, world.founding_record(node, world.namespace))


class LostMajority:
    """Takes the place of ``restores.Backup``. Create it before the nodes start."""

    def __init__(self, world: World, random: Random) -> None:
        self.began_s = self.ended_s = 0.0
        self._random = random
        self._recoverers = {node: Recoverer(node) for node in world.nodes}
        self._written: dict[str, int] = {}  # the revision of each acknowledged write, by its key
        self._applied = 0  # the highest revision that a survivor had applied
        for node, recoverer in self._recoverers.items():
            node.recoverer = recoverer

    async def take(self, workload: Workload, random: Random) -> None:
        """Do nothing during the faults, because a recovery needs no backup."""

    async def restore(self, world: World) -> None:
        """Lose a majority, and recover the main namespace on a survivor. The other namespaces begin empty."""
        self.began_s = self.ended_s = trio.current_time()
        survivors = await self._lose_majority(world)
        with trio.fail_after(ACCEPTED_WITHIN_S):
            chosen = await self._find_accepting(survivors)
        self._applied = max(node.replica.machine.state.revision for node in survivors if node.replica is not None)
        await chosen.node.kill()
        await chosen.run()
        for node in survivors:
            if node is not chosen.node:
                await node.lose_disk()
        for namespace in world.namespaces[1:]:
            world.clusters[namespace] = world.random.randbytes(16), tuple(map(_member, world.nodes))

    async def check_restored(self, world: World) -> None:
        async with world.client() as client:
            for key, revision in self._written.items():
                if revision <= self._applied and await client.query(Get(key), timeout_s=30) is None:
                    raise AssertionError(f"a survivor had applied the write of {key!r}, but the new cluster lacks it")

    async def _lose_majority(self, world: World) -> list[SimulatedNode]:
        """Return the survivors. One of them may have been cut off for a while, so that their logs differ."""
        random, leader = self._random, (await world.wait_for_leader()).replica
        assert leader is not None
        # The hold-off covers only the TTLs that the survivor knows (SAFETY 55), so this client uses the longest one.
        async with world.client(ttl_s=max(SESSION_TTLS_S)) as client, trio.open_nursery() as writers:
            await client.opened()
            writers.start_soon(self._write, client)
            await trio.sleep(1)
            voters = [node for node in world.nodes if _member(node) in leader.raft.membership.voters]
            lost = random.sample(voters, min(len(voters) // 2 + 1, len(world.nodes) - 1))
            survivors = [node for node in world.nodes if node not in lost]
            random.shuffle(survivors)
            if random.random() < 0.7:
                behind = survivors[0]  # the operator tries this one first
                world.network.partition([behind.peer_id], [node.peer_id for node in world.nodes if node is not behind])
            for node in lost:
                await trio.sleep(random.uniform(0, 0.5))
                await node.lose_disk()
            writers.cancel_scope.cancel()
        world.network.heal()
        return survivors

    async def _write(self, client: SimulatedClient) -> None:
        for key in map("written before the loss/{}".format, count()):
            with suppress(TauraftError):
                self._written[key] = await client.submit(Put(key, b"yes"))
            await trio.sleep(0.05)

    async def _find_accepting(self, survivors: list[SimulatedNode]) -> Recoverer:
        async def call(node: SimulatedNode, scope: trio.CancelScope) -> None:
            with suppress(Refused):  # an accepted call never returns
                await node.administration.call("recover", {"successor": self._random.randbytes(16)})
            scope.cancel()

        for node in cycle(survivors):
            await trio.sleep(self._random.uniform(0, 3))
            recoverer = self._recoverers[node]
            async with trio.open_nursery() as calls:
                calls.start_soon(call, node, calls.cancel_scope)
                await recoverer.is_requested.wait()
                calls.cancel_scope.cancel()
            if recoverer.is_requested.is_set():
                break
        return recoverer


def _member(node: SimulatedNode) -> Member:
    return Member(node.peer_id, node.incarnation)
