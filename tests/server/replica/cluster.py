"""A deterministic cluster of complete replicas (driver, state machine, segment log, snapshots) for driver tests.

The network and the clock advance only when the test says so. ``Cluster.pump`` delivers frames and runs the drivers
until no frames are left. ``Cluster.tick`` first advances the clock by one heartbeat interval. Nothing runs in the
background, and nothing sleeps.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from random import Random
from typing import Any

import trio

from tauraft.core.messages import Member
from tauraft.server.replica.opening import ReplicaConfig, open_replica
from tauraft.server.replica.pacer import Timing
from tauraft.server.replica.replica import Replica
from tauraft.server.replica.roster import Whereabouts
from tauraft.server.replica.snapshots.mover import SnapshotMover
from tauraft.server.state_machine.registry import load_plugins
from tauraft.storage.member_record import MemberRecord, save_halted
from tauraft.storage.memory_file_system import MemoryFileSystem
from tauraft.storage.segment_log import SegmentLog
from tauraft.storage.snapshot_store import SnapshotStore
from tauraft.transport.transport import check_frame

CLUSTER_ID = b"0123456789abcdef"
TIMING = Timing(heartbeat_s=0.1, election_s=1.0)


class ManualClock:
    def __init__(self) -> None:
        self.now_ns = 1_000_000_000

    def monotonic_ns(self) -> int:
        return self.now_ns

    def boottime_ns(self) -> int:
        return self.now_ns

    def wall_ns(self) -> int:
        return self.now_ns


class Wire:
    """One node's network channel. It appends each frame that the node sends to the cluster's ``frames``."""

    def __init__(self, cluster: Cluster, peer_id: str) -> None:
        self._cluster, self._peer_id = cluster, peer_id

    def send(self, peer_id: str, frame: bytes, *, bulk: bool = False) -> bool:
        check_frame(frame, bulk=bulk)
        self._cluster.frames.append((self._peer_id, peer_id, frame))
        return True

    def cork(self) -> None: ...

    def flush(self) -> None: ...

    def set_members(self, members: Mapping[str, Sequence[str]]) -> None: ...

    def is_connected(self, peer_id: str) -> bool:
        return True

    async def aclose(self) -> None: ...


class Node:
    def __init__(self, cluster: Cluster, me: Member) -> None:
        self.me = me
        self._cluster = cluster
        self.files = MemoryFileSystem()
        self.files.make_directory("/node")
        self.files.sync_directory("/")
        for name in ("log", "snapshots"):
            self.files.make_directory(f"/node/{name}")
        self.files.sync_directory("/node")
        self.replica: Replica
        self.mover: SnapshotMover
        self.max_level: int | None = None

    def store(self) -> SegmentLog:
        return SegmentLog("/node/log", files=self.files, segment_bytes=1 << 16)

    def snapshot_store(self) -> SnapshotStore:
        return SnapshotStore("/node/snapshots", files=self.files)

    def start(self) -> Replica:
        cluster = self._cluster
        self.mover = SnapshotMover(self.snapshot_store(), cluster.clock, run_inline)
        parts = ReplicaConfig(
            "/raft/test",
            cluster.clock,
            Random(cluster.random.getrandbits(32)),
            load_plugins((), lazily=True),
            TIMING,
            Whereabouts((), self.me.peer_id, self.me.peer_id, "disk"),
            lambda why: save_halted(self.files, "/node", why),
            max_level=self.max_level,
        )
        record = MemberRecord(self.me.peer_id, self.me.incarnation, CLUSTER_ID, cluster.founders)
        self.replica = open_replica(
            record, self.store(), self.mover, lambda sink: Wire(cluster, self.me.peer_id), parts
        )
        return self.replica

    def reap(self, keep: int) -> None:
        store = self.snapshot_store()
        store.open()
        store.reap(keep)

    def crash(self) -> None:
        self.files.reboot(self._cluster.random)


class Cluster:
    """A cluster with one node per letter, which is also the node's peer id.

    The nodes in ``founders`` are voters. The nodes in ``others`` run but are not members yet.
    """

    def __init__(self, founders: str, others: str = "") -> None:
        self.random = Random(1)
        self.clock = ManualClock()
        self.frames: list[tuple[str, str, bytes]] = []
        self.drops: Callable[[str, str, bytes], bool] = lambda sender, to, frame: False
        self.founders = tuple(Member(letter, 1) for letter in founders)
        self.nodes = {letter: Node(self, Member(letter, 1)) for letter in founders + others}

    def __getitem__(self, letter: str) -> Replica:
        return self.nodes[letter].replica

    def start(self) -> Cluster:
        for node in self.nodes.values():
            node.start()
        self.pump()
        return self

    def pump(self) -> None:
        for _ in range(1_000):
            for node in self.nodes.values():
                node.replica.turn()
            frames, self.frames = self.frames, []
            if not frames:
                return
            for sender, to, frame in frames:
                if to in self.nodes and not self.drops(sender, to, frame):
                    self.nodes[to].replica.frames_received(sender, [frame])
        raise AssertionError("the cluster does not come to rest")

    def tick(self, count: int = 1) -> None:
        for _ in range(count):
            self.clock.now_ns += int(TIMING.heartbeat_s * 1e9)
            self.pump()

    def elect(self, letter: str) -> Replica:
        self[letter].raft.campaign()
        self.pump()
        assert self[letter].roster.is_leader
        return self[letter]


def take_snapshot(replica: Replica) -> int:
    async def take() -> int:
        return await replica.compaction.take()

    return trio.run(take)


async def run_inline(work: Callable[[], Any]) -> Any:
    await trio.lowlevel.checkpoint()
    return work()
