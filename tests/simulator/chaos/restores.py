"""Takes a backup during the faults, and later restores a cluster from it after every disk was lost.

The restored state must be what a linearizable read of all keys could have returned while the backup was being taken.
It may also show the commands that were waiting for a migration then.
"""

from __future__ import annotations

import tempfile
from contextlib import suppress
from functools import partial
from random import Random

import trio

from tauraft.core import Member
from tauraft.errors import TauraftError
from tauraft.facade.cluster import AsyncClient
from tauraft.limits import SECOND_NS
from tauraft.node import new_cluster
from tauraft.server.replica import SnapshotMover, run_at_once
from tauraft.server.state_machine import Machine, choose_floor
from tauraft.simulator.world import World
from tauraft.storage.backup_file import BackupFile
from tauraft.storage.member_record import save_member
from tauraft.storage.memory_file_system import MemoryFileSystem
from tauraft.storage.segment_log import SegmentLog
from tauraft.storage.snapshot_store import SnapshotStore
from tests.simulator.chaos.programs import SESSION_TTLS_S, Program
from tests.simulator.chaos.workload import Workload


class Backup:
    """One backup, and the times between which it was taken. The session that takes it is ``session_age_s`` old."""

    def __init__(self, session_age_s: float = 0) -> None:
        self._session_age_s = session_age_s
        self.data = b""
        self.began_s = self.ended_s = 0.0
        self.postponed: list[bytes] = []  # the commands in the backup that wait for a migration

    async def take(self, workload: Workload, random: Random) -> None:
        """Wait for a while, and then try until a backup is complete."""
        await trio.sleep(random.uniform(2, 10))
        while not self.data:
            # The hold-off covers only the TTLs that the backup shows (SAFETY 55), so this program uses the longest one.
            await Program(workload.world, random, [max(SESSION_TTLS_S)]).run(self._download)
            await trio.sleep(0.5)

    async def _download(self, cluster: AsyncClient, random: Random) -> None:
        if self._session_age_s:
            await trio.sleep(self._session_age_s)
            with suppress(TauraftError):
                await cluster.kv.delete("missing")  # the cluster's time advances only with an entry
        self.began_s = trio.current_time()
        with suppress(TauraftError):
            self.data = b"".join([piece async for piece in cluster.backup()])
            self.ended_s = trio.current_time()

    async def restore(self, world: World) -> None:
        """Wipe all disks, and restore the main namespace on the first node. The other namespaces begin empty."""
        for node in world.nodes:
            await node.lose_disk()
        everybody = tuple(Member(node.peer_id, node.incarnation) for node in world.nodes)
        for namespace in world.namespaces:
            founders = everybody[:1] if namespace == world.namespace else everybody
            world.clusters[namespace] = world.random.randbytes(16), founders
        node = world.nodes[0]
        machine = Machine(world.registry(node.plugins, node.newest_level))
        scratch = MemoryFileSystem()
        scratch.make_directory("/snapshots")
        with tempfile.NamedTemporaryFile() as file:
            file.write(self.data)
            file.flush()
            new_cluster.load_backup(BackupFile(file.name), SnapshotStore("/snapshots", files=scratch), machine)
        for command in machine.system.postponed_commands.values():
            if (session := machine.sessions.get(command.session)) and (ticket := session.tickets.get(command.sequence)):
                self.postponed.append(ticket.payload)
        folder = node.make_folder(world.namespace)
        ttl_s, began_s = max([0, *(one.ttl_ns for one in machine.sessions)]) / SECOND_NS, trio.current_time()
        left_s = await new_cluster.write_first_state(
            new_cluster.OldState(machine, ""),
            everybody[0],
            choose_floor(machine.state.revision, node.clock.wall_ns(), machine.state.wall_ns).revision,
            SnapshotMover(SnapshotStore(f"{folder}/snapshots", files=node.disk), node.clock, run_at_once),
            partial(SegmentLog, f"{folder}/log", files=node.disk, segment_bytes=world.segment_bytes),
        )
        hold_off_s = round(trio.current_time() - began_s + left_s, 6)
        assert hold_off_s >= ttl_s, f"a hold-off must last for a session's whole TTL of {ttl_s} s, not {hold_off_s} s"
        save_member(node.disk, folder, world.founding_record(node, world.namespace))
