"""Tests writing, transferring and loading snapshots without blocking the event loop.

Snapshots are verified as they are written, read in the background, and then swapped in as one step.
"""

from __future__ import annotations

import subprocess
import sys
import tracemalloc
from collections.abc import Callable, Collection, Container, Iterator
from heapq import heappop, heappush
from itertools import count
from pathlib import Path
from random import Random
from typing import Any

import pytest
import trio
from sortedcontainers import SortedDict

from tauraft.core.messages import InstallSnapshot, Member, Membership, SnapshotMeta
from tauraft.fsm.tables import ABSENT, FrozenView
from tauraft.limits import MAX_ROW_BYTES, MIB, SNAPSHOT_WRITE_BYTES
from tauraft.protocol import AnswerKind
from tauraft.server.replica.snapshots import mover as snapshots, transfer as snapshot_transfer
from tauraft.server.replica.snapshots.mover import SnapshotMover
from tauraft.server.state_machine.apply import Machine
from tauraft.server.state_machine.image import SESSIONS, read_image
from tauraft.server.state_machine.sessions.store import FrozenSessions, StoredAnswer
from tauraft.storage.log_store import StorageFull
from tauraft.storage.memory_file_system import MemoryFileSystem
from tauraft.storage.parquet import TableWriter
from tauraft.storage.snapshot_store import SnapshotCorrupt, SnapshotReceiver, SnapshotStore
from tauraft_plugins.kv.fsm import KeyValue
from tauraft_plugins.locks.fsm import Locks
from tauraft_primitives.kv.messages import Delete, Put
from tests.primitives.harness import Harness
from tests.server.replica.cluster import ManualClock


async def inline(work: Callable[[], Any]) -> Any:
    await trio.lowlevel.checkpoint()
    return work()


@pytest.fixture
def mover() -> SnapshotMover:
    return new_mover()


def filled(rows: int) -> Harness:
    replica = Harness(KeyValue, Locks)
    session = replica.open()
    for number in range(rows):
        session.run(Put(f"k{number:04}", b"%d" % number))
    return replica


def always() -> bool:
    return True


def state(machine: Machine) -> list[tuple[str, Any, Any]]:
    return [(table.name, key, row) for table in machine.tables for key, row in table.items()]


def test_a_snapshot_read_ahead_is_adopted_at_once(mover: SnapshotMover) -> None:
    replica = filled(300)
    meta = trio.run(mover.take, replica.machine, always)
    fresh = Machine(replica.registry)
    trio.run(mover.read_ahead, Machine(replica.registry))
    mover._read = None  # type: ignore[assignment,method-assign]  # any further read would block the loop
    assert mover.restore_newest(fresh, 0) == meta
    assert state(fresh) == state(replica.machine)
    assert fresh.tables.digest() == replica.machine.tables.digest()
    assert (fresh.state.revision, fresh.applied_index) == (
        replica.machine.state.revision,
        replica.machine.applied_index,
    )
    assert fresh.generation == 1


def test_large_rows_are_encoded_in_bounded_batches(mover: SnapshotMover, monkeypatch: pytest.MonkeyPatch) -> None:
    """Encoding 2,000 rows of 1 MiB in one batch would need ten gigabytes of memory."""
    replica = filled(10)
    session = replica.open()
    for number in range(20):
        session.run(Put(f"large{number}", bytes(MIB)))
    sizes = []
    add = TableWriter.add

    def measured(file: TableWriter, encoded: Any) -> None:
        sizes.append(sum(len(row) for _, _, row in encoded))
        add(file, encoded)

    monkeypatch.setattr(TableWriter, "add", measured)
    trio.run(mover.take, replica.machine, always)
    assert sum(sizes) > 20 * MIB and max(sizes) <= SNAPSHOT_WRITE_BYTES + MAX_ROW_BYTES
    fresh = Machine(replica.registry)
    mover.restore_newest(fresh, 0)
    assert state(fresh) == state(replica.machine)


def test_writing_and_loading_need_little_memory_beside_the_rows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tauraft.server.state_machine.image.SNAPSHOT_WRITE_BYTES", MIB // 4)
    monkeypatch.setattr("tauraft.storage.parquet.ROW_GROUP_BYTES", MIB // 4)
    replica, size_bytes = filled(0), 10 * MIB
    session = replica.open()
    for number in range(200):
        session.run(Put(f"large{number}", Random(number).randbytes(size_bytes // 200)))
    mover = SnapshotMover(SnapshotStore(str(tmp_path)), ManualClock(), inline)
    replica.machine.tables.digest()  # hashing changed rows has a bound of its own, which is larger
    tracemalloc.start()
    try:
        trio.run(mover.take, replica.machine, always)
        assert tracemalloc.get_traced_memory()[1] < 3 * MIB
        trio.run(mover.read_ahead, Machine(replica.registry))
        assert size_bytes < tracemalloc.get_traced_memory()[1] < size_bytes + 3 * MIB
    finally:
        tracemalloc.stop()


def test_rows_that_are_deleted_during_a_snapshot_are_freed_as_they_are_written(
    mover: SnapshotMover, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tauraft.server.state_machine.image.SNAPSHOT_WRITE_BYTES", MIB // 4)
    monkeypatch.setattr(TableWriter, "add", lambda file, encoded: used.append(tracemalloc.get_traced_memory()[0]))
    replica = filled(0)
    used: list[int] = []

    def delete_all() -> bool:
        tables = replica.machine.tables
        tables.begin()
        tables.writer = KeyValue.fsm_name
        replica.fsm(KeyValue).kv.clear()
        tables.commit()
        tables.digest()
        return True

    tracemalloc.start()
    try:
        session = replica.open()
        for number in range(100):
            session.run(Put(f"large{number}", bytes(100_000)))
        replica.restore()  # the new machine has the only references to its rows
        trio.run(mover.take, replica.machine, delete_all)
    finally:
        tracemalloc.stop()
    assert used[0] - used[-1] > 8 * MIB


def test_a_snapshot_pauses_while_it_passes_over_rows_that_were_added_after_it_began(
    mover: SnapshotMover, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshots, "ROWS_A_SLICE", 10)
    replica, next_keys = filled(1), FrozenView._next_keys
    session, numbers, walked = replica.open(), iter(range(300)), [0]  # the number of keys between two pauses

    def counted(*arguments: Any) -> list[Any]:
        walked[-1] += len(keys := next_keys(*arguments))
        return keys

    def after_pause() -> bool:
        if replica.machine.tables.views:
            for number in numbers:
                session.run(Put(f"later{number}", b""))
        walked.append(0)
        return True

    monkeypatch.setattr(FrozenView, "_next_keys", staticmethod(counted))
    trio.run(mover.take, replica.machine, after_pause)
    assert sum(walked) > 300 and max(walked) <= 30


def test_each_large_session_is_written_before_the_next_is_encoded(
    mover: SnapshotMover, monkeypatch: pytest.MonkeyPatch
) -> None:
    replica = filled(10)
    for _ in range(4):
        session = replica.machine.sessions.get(replica.open().id)
        assert session is not None
        session.answer(1, StoredAnswer(AnswerKind.VALUE, bytes(2 * SNAPSHOT_WRITE_BYTES), b"", 1, None))
    steps = ""
    add, slices = TableWriter.add, FrozenSessions.slices

    def written(file: TableWriter, encoded: Any) -> None:
        nonlocal steps
        if any(name == SESSIONS for name, _, _ in encoded):
            steps += "w"
        add(file, encoded)

    def encoded(view: FrozenSessions, max_rows: int) -> Iterator[Any]:
        nonlocal steps
        for rows in slices(view, max_rows):
            steps += "e"
            yield rows

    monkeypatch.setattr(TableWriter, "add", written)
    monkeypatch.setattr(FrozenSessions, "slices", encoded)
    trio.run(mover.take, replica.machine, always)
    assert steps == 4 * "ew", "each is written before the next is encoded"


def test_a_read_ahead_snapshot_that_ends_before_the_log_starts_is_not_used(mover: SnapshotMover) -> None:
    replica = filled(10)
    meta = trio.run(mover.take, replica.machine, always)
    trio.run(mover.read_ahead, Machine(replica.registry))
    assert mover.restore_newest(Machine(replica.registry), meta.index + 1) is None


def test_a_snapshot_that_misses_a_row_raises_snapshot_corrupt(
    mover: SnapshotMover, monkeypatch: pytest.MonkeyPatch
) -> None:
    replica = filled(20)

    def forgetful(view: FrozenView, table: Any, key: Any, old: Any) -> None:
        view._kept[id(table)] = SortedDict({key: ABSENT})

    monkeypatch.setattr(FrozenView, "preserve", forgetful)
    monkeypatch.setattr(snapshots, "ROWS_A_SLICE", 2)
    session = replica.open()

    def write() -> bool:
        session.run(Delete("k0015"))
        return True

    with pytest.raises(SnapshotCorrupt):
        trio.run(mover.take, replica.machine, write)


def test_most_stale_rows_are_hashed_before_the_state_is_frozen(
    mover: SnapshotMover, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshots, "ROWS_A_FOLD", 50)
    replica = filled(1)
    tables, table = replica.machine.tables, replica.fsm(KeyValue).kv
    tables.begin()
    tables.writer = KeyValue.fsm_name
    for number in range(1_000):
        table[f"k{number}"] = table["k0000"]
    tables.commit()
    assert tables.stale_rows >= 1_000
    left = []
    freeze = Machine.freeze

    def look(machine: Machine) -> Any:
        left.append(machine.tables.stale_rows)
        return freeze(machine)

    monkeypatch.setattr(Machine, "freeze", look)
    trio.run(mover.take, replica.machine, always)
    assert left[0] <= 50


def fetched(there: SnapshotMover, here: SnapshotMover, meta: SnapshotMeta, machine: Machine) -> list[InstallSnapshot]:
    """Transfer the snapshot from ``there`` to ``here``, and return the messages passed on to the Raft core."""
    told: list[InstallSnapshot] = []
    frames: list[tuple[SnapshotMover, bytes]] = []
    there.send = lambda peer_id, frame, bulk: not frames.append((here, frame))
    here.send = lambda peer_id, frame, bulk: not frames.append((there, frame))
    a, b = Member("a", 1), Member("b", 2)
    there.offered(b, meta)
    here.fetch(InstallSnapshot(a, b, 1, b"c", meta), told.append, machine)
    while frames:
        to, frame = frames.pop(0)
        to.take_frame("b" if to is there else "a", frame)
    return told


def test_a_transfer_goes_on_when_its_snapshot_is_reaped_and_another_member_gets_a_newer_one(
    mover: SnapshotMover,
) -> None:
    replica = filled(2_000)
    session = replica.open()
    frames: list[tuple[str, str, bytes]] = []
    told: list[InstallSnapshot] = []
    members = {"b": new_mover(), "c": new_mover()}
    mover.send = lambda peer_id, frame, bulk: not frames.append(("a", peer_id, frame))
    for name, here in members.items():
        here.send = lambda peer_id, frame, bulk, name=name: not frames.append((name, peer_id, frame))  # type: ignore[misc]
        meta = trio.run(mover.take, replica.machine, always)
        member = Member(name, 1)
        mover.offered(member, meta)
        here.fetch(InstallSnapshot(Member("a", 1), member, 1, b"c", meta), told.append, Machine(replica.registry))
        for number in range(4):
            session.run(Put(f"more-{name}-{number}", b"1"))
            trio.run(mover.take, replica.machine, always)
    while frames:
        sender, to, frame = frames.pop(0)
        (members.get(to) or mover).take_frame(sender, frame)
    assert [message.to.peer_id for message in told] == ["b", "c"]
    assert told[0].meta.index < told[1].meta.index


def pieces_sent(mover: SnapshotMover, piece_s: float, way_s: float, most_s: float, lost: Container[int] = ()) -> int:
    """Return the number of frames that are sent to transfer a snapshot of 300 chunks.

    The simulated link takes ``piece_s`` per frame, has a latency of ``way_s``, and stalls for 3 s in every 20 s. The
    transfer must finish within ``most_s``. ``lost`` lists the numbers of the frames to drop. Frame 1 is the manifest.
    """
    replica = Harness(KeyValue, Locks)
    replica.open().run(Put("large", Random(1).randbytes(300 * snapshot_transfer.SNAPSHOT_PIECE_BYTES)))
    meta, here, told = trio.run(mover.take, replica.machine, always), new_mover(), list[InstallSnapshot]()
    member, clock = Member("b", 1), ManualClock()
    mover._clock = here._clock = clock
    due, order = list[tuple[float, int, Callable[[], object]]](), count()
    now_s = free_s = 0.0
    sent = 0

    def later(at_s: float, do: Callable[[], object]) -> None:
        heappush(due, (at_s, next(order), do))

    def send(peer_id: str, frame: bytes, bulk: bool) -> bool:
        nonlocal free_s, sent
        free_s = max(free_s, now_s)
        free_s = max(free_s, free_s // 20 * 20 + 3) + piece_s
        sent += 1
        if sent not in lost:
            later(free_s + way_s, lambda: here.take_frame("a", frame))
        return True

    def ask(peer_id: str, frame: bytes, bulk: bool) -> bool:
        later(now_s + way_s, lambda: mover.take_frame("b", frame))
        return True

    def tick() -> None:
        mover.offered(member, meta)
        mover.tick()
        here.tick()
        later(now_s + 0.1, tick)

    mover.send, here.send, now_s = send, ask, 3.0
    mover.offered(member, meta)
    here.fetch(InstallSnapshot(Member("a", 1), member, 1, b"c", meta), told.append, Machine(replica.registry))
    tick()
    while not told:
        now_s, _, do = heappop(due)
        assert now_s < 3 + most_s
        clock.now_ns = int(now_s * 1e9)
        do()
    return sent


def test_a_slow_stalling_connection_resends_few_snapshot_pieces(
    mover: SnapshotMover, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshot_transfer, "SNAPSHOT_PIECE_BYTES", 2 << 10)
    assert pieces_sent(mover, piece_s=0.25, way_s=0.075, most_s=100) < 1.1 * 300


def test_snapshot_pieces_are_pipelined_at_high_latency(mover: SnapshotMover, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot_transfer, "SNAPSHOT_PIECE_BYTES", 2 << 10)
    assert pieces_sent(mover, piece_s=0.0005, way_s=0.075, most_s=1.5) < 1.1 * 300


@pytest.mark.parametrize("lost", [{1}, {2}, {150}, {302}, range(100, 200)], ids=str)
def test_lost_pieces_of_a_snapshot_are_asked_for_again(
    mover: SnapshotMover, monkeypatch: pytest.MonkeyPatch, lost: Collection[int]
) -> None:
    monkeypatch.setattr(snapshot_transfer, "SNAPSHOT_PIECE_BYTES", 2 << 10)
    whole = pieces_sent(new_mover(), piece_s=0.0005, way_s=0.01, most_s=1)
    assert max(lost) <= whole
    assert pieces_sent(mover, piece_s=0.0005, way_s=0.01, most_s=5, lost=lost) == whole + len(lost)


def new_mover() -> SnapshotMover:
    files = MemoryFileSystem()
    files.make_directory("/snapshots")
    return SnapshotMover(SnapshotStore("/snapshots", files=files), ManualClock(), inline)


def test_a_fetched_snapshot_is_read_before_the_core_is_told(mover: SnapshotMover) -> None:
    replica = filled(200)
    meta = trio.run(mover.take, replica.machine, always)
    here, fresh = new_mover(), Machine(replica.registry)
    waiting: list[Callable[[], Any]] = []
    here.spawn = waiting.append
    told = fetched(mover, here, meta, fresh)
    assert told == []  # the bytes have arrived, but a background task has yet to read the rows
    trio.run(waiting.pop())
    assert here._ready is not None
    here._read = None  # type: ignore[assignment,method-assign]
    here.restore(meta, fresh)
    assert state(fresh) == state(replica.machine)
    trio.run(waiting.pop())  # this task frees the old rows


def test_a_received_snapshot_is_dropped_if_the_disk_is_full_at_commit(
    mover: SnapshotMover, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    replica = filled(20)
    meta = trio.run(mover.take, replica.machine, always)

    def full(receiver: SnapshotReceiver) -> None:
        raise StorageFull("/snapshots")

    monkeypatch.setattr(SnapshotReceiver, "commit", full)
    here = new_mover()
    waiting: list[Callable[[], Any]] = []
    here.spawn = waiting.append
    assert fetched(mover, here, meta, Machine(replica.registry)) == []
    trio.run(waiting.pop())
    assert "no space" in caplog.text
    assert here._ready is None
    monkeypatch.undo()
    assert len(fetched(mover, new_mover(), meta, Machine(replica.registry))) == 1


def test_adopt_switches_to_the_prepared_state_and_returns_the_old_rows() -> None:
    replica = filled(50)
    other = filled(3)
    view = other.machine.freeze()
    rows = [row for piece in view.slices(10) for row in piece]
    view.close()
    meta = SnapshotMeta(view.index, view.term, Membership())
    prepared = read_image(replica.machine, meta, view.extra, rows)
    assert len(replica.fsm(KeyValue).kv) == 50  # nothing has changed yet
    before = replica.machine.adopt(prepared)
    assert len(replica.fsm(KeyValue).kv) == 3
    assert sum(map(len, before)) > 50
    replica.now_ns = other.now_ns
    replica.open().run(Put("new", b""))
    assert len(replica.fsm(KeyValue).kv) == 4


# Like a node in an application, this makes the old rows in one thread and loads the new ones in another.
REPLACE_STATE = """
import os, sys, psutil, trio
from tests.server.replica.test_snapshots import *

async def main():
    replica = filled(0)
    session = replica.open()
    for number in range(1_000):
        session.run(Put(f"large{number}", os.urandom(60_000)))
    mover = SnapshotMover(SnapshotStore(sys.argv[1]), ManualClock(), inline)
    meta = await mover.take(replica.machine, always)
    pinned = [bytes(60_000) for _ in range(400)][::20]  # glibc cannot simply shrink the heap
    before, mover.run_in_worker = psutil.Process().memory_info().rss, trio.to_thread.run_sync
    async with trio.open_nursery() as nursery:
        mover.spawn = nursery.start_soon
        mover.replace_state(meta, replica.machine, lambda missing: None)
    print(len(replica.fsm(KeyValue).kv), psutil.Process().memory_info().rss - before)

trio.run(main)
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="it is about glibc")
def test_replacing_a_large_state_does_not_make_the_process_larger(tmp_path: Path) -> None:
    rows, grown = map(int, subprocess.check_output([sys.executable, "-c", REPLACE_STATE, tmp_path]).split())
    assert rows == 1_000 and grown < 20 * MIB
