"""Provides actions on simulated nodes and clients that the tests of several folders share."""

from __future__ import annotations

from collections import Counter
from typing import Any

import trio

from tauraft.fsm.codecs.payloads import decode_answer, encode_message
from tauraft.server.state_machine.batch import decode_batch
from tauraft.simulator.world import SimulatedClient, SimulatedNode, World
from tauraft.storage.file_system import read_whole
from tauraft.storage.memory_file_system import MemoryFileSystem
from tauraft_primitives.kv.messages import Put


async def ask_stale(client: SimulatedClient, query: Any) -> Any:
    """Send ``query`` as a stale read, which the client's member may answer from its own state."""
    done = trio.Event()
    told: list[Any] = []

    def finish(data: bytes | None, error: BaseException | None) -> None:
        told.extend((data, error))
        done.set()

    client.connector.session.ask(encode_message(query), consistency="stale", timeout_ns=5_000_000_000, done=finish)
    await done.wait()
    if told[1] is not None:
        raise told[1]
    return decode_answer(query, told[0])


def make_full(node: SimulatedNode) -> None:
    node.disk.set_capacity(node.disk.used_bytes)


def make_room(node: SimulatedNode) -> None:
    node.disk.set_capacity(1 << 40)


async def serves(world: World) -> None:
    with trio.fail_after(30):
        async with world.client() as client:
            await client.opened()
            await client.submit(Put("k", b"v"))


async def started(world: World) -> list[SimulatedNode]:
    """Start all nodes, and return them with the leader first."""
    world.start_all()
    leader = await world.wait_for_leader()
    await trio.sleep(1)
    return sorted(world.nodes, key=lambda node: node is not leader)


def committed(node: SimulatedNode, after: int) -> Counter[str]:
    """Count the committed messages after index ``after`` by tag. The key "entries" has the number of log entries."""
    replica = node.replica
    assert replica is not None
    log = replica.raft.log
    entries = log.entries(after + 1, log.commit + 1, 1 << 30)
    items = [item for entry in entries for item in decode_batch(entry.data).items]
    return Counter(replica.intake.admission.decode(item[-1]).tag for item in items) + Counter({"entries": len(entries)})


def damage_last_record(files: MemoryFileSystem) -> None:
    paths = [f"/node/log/{name}" for name in files.list_directory("/node/log") if name.endswith(".segment")]
    path, end = max((path, end) for path in paths if (end := len(read_whole(files, path).rstrip(b"\0"))))
    for offset in (end - 20, end - 21):  # one of the two may be a sector's marker byte
        files.flip(path, offset)
