"""Takes, fetches and installs the snapshots of one replica, without pausing it.

*Taking*: the replica walks a copy-on-write view of the state in slices of about 1 ms, so that heartbeats are never
delayed. A worker thread encodes, hashes and writes the rows, and their digest must match the state's. The finished
snapshot appears atomically (``storage.snapshot_store``), and only then may the log be compacted.

*Fetching*: the Raft core is not given an ``InstallSnapshot`` message until the files have arrived and been verified.
``transfer`` downloads them.

*Installing*: a worker thread reads the rows into new tables and checks their digest. Only then is the Raft core
notified, and the state machine switches to the new tables in one step. A worker thread then frees the old rows.

*Installing a large snapshot*: the new rows might not fit into memory beside the old rows, so the order is different.
First the snapshot's digest is checked without keeping any row in memory, and the Raft core is notified. From then on,
the snapshot on disk is the replica's state. Next the old rows are freed, and finally the new rows are loaded
(``replace_state``). No entry is applied until the load has finished.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from typing import Any, Final

import trio

from tauraft.core import InstallSnapshot, Member, SnapshotMeta
from tauraft.engine.memory import return_free_memory
from tauraft.errors import PluginMissing
from tauraft.fsm.tables import take_apart
from tauraft.records import dataclass
from tauraft.server.replica import wire
from tauraft.server.replica.clock import Clock
from tauraft.server.replica.condition import condition_of, troubles_of_state
from tauraft.server.replica.diagnostics.durations import Durations
from tauraft.server.replica.snapshots.progress import Progress
from tauraft.server.replica.snapshots.rows import check_digest, is_large, load_steps
from tauraft.server.replica.snapshots.transfer import STALLED_NS, Fetch, Offers
from tauraft.server.state_machine import SESSIONS, Machine, PreparedState, hash_rows, is_digest
from tauraft.storage.log_store import StorageFull
from tauraft.storage.memory_snapshot import MemorySnapshot
from tauraft.storage.parquet import TableWriter
from tauraft.storage.snapshot_store import (
    Manifest,
    SnapshotCorrupt,
    SnapshotNotFound,
    SnapshotReader,
    SnapshotStore,
    SnapshotWriter,
)
from tauraft.util.host_faults import ShortageLog
from tauraft.util.logs import get_logger

ROWS_A_SLICE: Final = 500  # reading this many rows takes about 0.5 ms
ROWS_A_WRITE: Final = 2_000
ROWS_A_FOLD: Final = 400  # about 1 ms of hashing
OPEN_AGAIN_S: Final = 1.0
KEPT: Final = 3
ROWS_FILE: Final = "rows.parquet"  # a snapshot's only file apart from its manifest
ABANDON_PAUSE_S: Final = 0.1  # keeps callers from spinning while they wait for a snapshot that cannot be taken yet
_ABANDONED: Final = "the snapshot was abandoned, because a snapshot from the leader replaced the state in the meantime"

RunInWorker = Callable[[Callable[[], Any]], Coroutine[Any, Any, Any]]
_log = get_logger("tauraft.node")


@dataclass(slots=True)
class _Wanted:
    """A snapshot that the leader has offered, and the callback to run once it has been downloaded and loaded."""

    message: InstallSnapshot
    arrived: Callable[[InstallSnapshot], object]
    machine: Machine


@dataclass(frozen=True, slots=True)
class _Ready:
    """A received snapshot that is ready to install.

    ``prepared`` holds the loaded tables. If the snapshot needs a plugin that is not installed, ``missing`` holds the
    error instead. For a large snapshot both are None, because it is verified first and loaded only later.
    """

    meta: SnapshotMeta
    prepared: PreparedState | None
    missing: PluginMissing | None

    def state(self) -> PreparedState:
        if self.missing is not None:
            raise self.missing
        assert self.prepared is not None
        return self.prepared


def _begin_rows(writer: SnapshotWriter | MemorySnapshot) -> TableWriter:
    writer.add_file(ROWS_FILE)
    return TableWriter(writer.write)


class SnapshotMover:
    """Takes, fetches and restores the snapshots of one replica. The module docstring describes the steps.

    Its methods are called in the engine's event loop, and pass slow work to a worker thread.
    """

    def __init__(
        self,
        store: SnapshotStore,
        clock: Clock,
        run_in_worker: RunInWorker,
        namespace: str | None = None,
    ) -> None:
        """Set up snapshot handling. Progress is logged under the name ``namespace``, unless that is None."""
        self.namespace = namespace
        self._store = store
        self._clock = clock
        self.run_in_worker = run_in_worker
        self._fetch: tuple[_Wanted, Fetch] | None = None
        self._ready: _Ready | None = None  # loaded but not yet installed
        self.missing: PluginMissing | None = None  # the plugin missing for the snapshot that ``restore_newest`` found
        self._ready_ns = 0
        self._arriving: InstallSnapshot | None = None  # fully received and being loaded
        self._working: list[Progress] = []
        self._download: Progress | None = None  # the progress of ``_fetch``
        self._replacing = trio.Lock()
        self.full_ns: int | None = None  # when a download last failed for lack of space, descriptors or memory
        self.lacked_space = False  # whether that download lacked space
        # Starts a task while the replica is running. If it is None, all work is done synchronously.
        self.spawn: Callable[[Callable[[], Coroutine[Any, Any, Any]]], object] | None = None
        self.offers = Offers(store)
        self._shortages = ShortageLog(_log, "open a snapshot", lambda: clock.monotonic_ns() / 1e9)
        self.newest_bytes = 0  # the size of the newest snapshot taken here
        self.state_bytes = 0  # the size of the newest snapshot taken or loaded here
        self.taking = Durations(shortest=23, longest=38)  # 8 ms to 4 minutes
        self.send: Callable[[str, bytes, bool], bool] = lambda peer_id, frame, bulk: False
        self.on_failed: Callable[[Member], object] = lambda member: None

    @property
    def progress(self) -> Progress | None:
        """Return the progress of the snapshot that is being downloaded, checked or loaded, if there is one."""
        return next(iter(self._working), None if self._fetch is None else self._download)

    @contextmanager
    def _work(self, what: str, *, is_logged: bool = True) -> Iterator[Progress]:
        progress = Progress(self._clock.monotonic_ns, self.namespace if is_logged else None, what, "rows")
        self._working.append(progress)
        try:
            yield progress
        finally:
            self._working.remove(progress)

    # Restoring.

    async def read_ahead(self, machine: Machine, *, is_logged: bool = True) -> _Ready | None:
        """Load the newest snapshot in a worker thread at startup, so that ``restore_newest`` does not block."""
        if self._ready is not None:
            return self._ready
        self._store.open()
        with self._work("loading a snapshot", is_logged=is_logged) as progress:
            reader = await self.run_in_worker(lambda: self._store.newest(0))
            if reader is not None:
                self._ready = await self._read_in_steps(reader, machine, progress, lambda: True)
        return self._ready

    def restore_newest(self, machine: Machine, at_least: int) -> SnapshotMeta | None:
        """Restore the newest snapshot into a new state machine, ignoring snapshots with an index below ``at_least``.

        Return its metadata, or None if there is no such snapshot. If this process lacks a plugin that the snapshot
        needs, set ``missing`` and leave the state machine empty.
        """
        ready, self._ready = self._ready, None
        if ready is None or ready.meta.index < at_least:
            self._store.open()
            reader = self._store.newest(max(0, at_least))
            if reader is None:
                return None
            ready = self._read(reader, machine)
        self.missing = ready.missing
        if ready.missing is None:
            machine.adopt(ready.state())
        return ready.meta

    def is_large(self, meta: SnapshotMeta) -> bool:
        """Return whether a fetched snapshot must be installed with ``replace_state`` instead of ``restore``."""
        if self.spawn is None:
            return False
        if self._ready is not None and self._ready.meta.id == meta.id:
            return self._ready.prepared is None and self._ready.missing is None
        with closing(self._store.find(meta.id)) as reader:
            return is_large(reader)

    def restore(self, meta: SnapshotMeta, machine: Machine) -> None:
        """Restore a previously fetched snapshot into ``machine``.

        Raise ``PluginMissing`` if it needs an unavailable plugin.
        """
        ready, self._ready = self._ready, None
        if ready is None or ready.meta.id != meta.id:
            ready = self._read(self._store.find(meta.id), machine)
        before = machine.adopt(ready.state())
        if self.spawn is not None:
            self.spawn(lambda: self.run_in_worker(lambda: take_apart(before)))

    def replace_state(
        self, meta: SnapshotMeta, machine: Machine, done: Callable[[PluginMissing | None], object]
    ) -> None:
        """Discard the rows of ``machine`` now, and load the fetched snapshot into it in the background.

        When the load has finished, ``done`` is called. If a plugin is missing, ``done`` receives that error. If another
        snapshot replaces the state first, ``done`` is never called. Any other failure stops the replica, and its next
        start loads the snapshot again.
        """
        self._ready = None
        before = machine.discard_rows()
        generation = machine.generation

        async def load() -> None:
            async with self._replacing:  # wait until an earlier, superseded load has freed its rows
                with self._work("loading a snapshot") as progress:
                    await self.run_in_worker(partial(take_apart, before))
                    await self.run_in_worker(return_free_memory)
                    reader = await self._open_patiently(meta)
                    ready = await self._read_in_steps(
                        reader, machine, progress, lambda: machine.generation == generation
                    )
            if ready is not None and machine.generation == generation:
                if ready.missing is None:
                    machine.adopt(ready.state())
                done(ready.missing)

        assert self.spawn is not None
        self.spawn(load)

    async def _open_patiently(self, meta: SnapshotMeta) -> SnapshotReader:
        """Open a snapshot, and wait if the process has run out of file descriptors."""
        while True:
            try:
                return self._store.find(meta.id)
            except StorageFull as full:
                self._shortages.note(full)
                await trio.sleep(OPEN_AGAIN_S)

    def _read(self, reader: SnapshotReader, machine: Machine) -> _Ready:
        """Load a snapshot's rows into new tables, and close ``reader``. This may run in any thread."""
        self.state_bytes = reader.manifest.size_bytes
        with closing(reader), self._work("loading a snapshot") as progress:
            try:
                *_, prepared = load_steps(reader, machine, progress)
            except PluginMissing as missing:
                return _Ready(reader.meta, None, missing)
        return _Ready(reader.meta, prepared, None)

    async def _read_in_steps(
        self, reader: SnapshotReader, machine: Machine, progress: Progress, still: Callable[[], bool]
    ) -> _Ready | None:
        """Load a snapshot's rows in a worker thread, a small part at a time, so that loading can be cancelled.

        The callback ``still`` says whether the snapshot is still wanted. Return None as soon as it is not.
        """
        self.state_bytes = reader.manifest.size_bytes
        with closing(reader):
            steps = load_steps(reader, machine, progress)
            try:
                while still():
                    if (prepared := await self.run_in_worker(partial(next, steps))) is not None:
                        return _Ready(reader.meta, prepared, None)
            except PluginMissing as missing:
                return _Ready(reader.meta, None, missing)
        return None

    # Taking.

    async def take(
        self,
        machine: Machine,
        still: Callable[[], bool],
        progress: Progress | None = None,
        *,
        before_commit: Callable[[], Awaitable[None]] | None = None,
    ) -> SnapshotMeta:
        """Take a snapshot of the current state, without blocking writes, and return its metadata.

        ``before_commit`` is awaited after the state has been frozen, and before a restart could find the snapshot.

        Raise ``SnapshotNotFound`` if the callback ``still`` returns False, which means that the state was replaced in
        the meantime. Raise ``SnapshotCorrupt`` if the written rows do not match the state's digest. After either error,
        the caller must not compact the log.
        """
        began_ns = self._clock.monotonic_ns()
        manifest = await self._write(self._store, machine, still, progress, before_commit)
        self.newest_bytes = self.state_bytes = manifest.size_bytes
        self.taking.add(self._clock.monotonic_ns() - began_ns)
        return manifest.meta

    async def take_in_memory(self, machine: Machine, still: Callable[[], bool]) -> MemorySnapshot:
        """Take a snapshot as ``take`` does, but without the disk."""
        snapshot = MemorySnapshot()
        await self._write(snapshot, machine, still, None)
        return snapshot

    async def _write(
        self,
        target: SnapshotStore | MemorySnapshot,
        machine: Machine,
        still: Callable[[], bool],
        progress: Progress | None,
        before_commit: Callable[[], Awaitable[None]] | None = None,
    ) -> Manifest:
        await self._fold_digest(machine)
        if machine.state.is_discarded:
            raise SnapshotNotFound(_ABANDONED)
        if refusal := condition_of(troubles_of_state(machine)).snapshot_refusal:
            await trio.sleep(ABANDON_PAUSE_S)
            raise SnapshotNotFound(refusal)
        view = machine.freeze()
        try:
            writer = target.begin(SnapshotMeta(view.index, view.term, view.membership))
        except BaseException:
            view.close()  # an open view keeps a copy of each row that changes
            raise
        row_count = sum(map(len, machine.tables)) + len(machine.sessions) + len(machine.state.requests.records)
        written = hashes = 0
        gathered: deque[tuple[str, Any, Any]] = deque()

        def write_gathered() -> None:
            # Remove each batch from the queue when it is encoded, so that rows that were deleted in the meantime are
            # freed at once.
            nonlocal written, hashes
            for encoded in view.encode(gathered.popleft() for _ in range(len(gathered))):
                file.add(encoded)
                written, hashes = written + len(encoded), hashes + hash_rows(encoded)
                if progress is not None:
                    progress.advance(written, row_count)

        try:
            file = await self.run_in_worker(lambda: _begin_rows(writer))
            if before_commit is not None:
                await before_commit()
            if not still():
                raise SnapshotNotFound(_ABANDONED)
            since_pause = 0  # counts rows across tables, because most tables are small
            for rows in view.parts(ROWS_A_SLICE):
                gathered += rows
                since_pause += len(rows) or ROWS_A_SLICE
                are_sessions = rows and rows[0][0] == SESSIONS  # sessions are already encoded, and may be large
                rows.clear()
                if len(gathered) >= ROWS_A_WRITE or are_sessions:
                    await self.run_in_worker(write_gathered)
                elif since_pause >= ROWS_A_SLICE:
                    await trio.lowlevel.checkpoint()
                else:
                    continue
                since_pause = 0
                if not still():
                    raise SnapshotNotFound(_ABANDONED)

            def finish() -> Manifest:
                write_gathered()
                if not is_digest(hashes, view.digest):
                    raise SnapshotCorrupt(
                        "the rows written to the snapshot do not match the state's digest; the snapshot was "
                        "discarded and the log was kept"
                    )
                file.finish()
                manifest = writer.commit(view.extra)
                if target is self._store:
                    self._reap()
                return manifest

            manifest: Manifest = await self.run_in_worker(finish)
            return manifest
        finally:
            view.close()
            writer.cancel()

    def _reap(self) -> None:
        try:
            self._store.reap(KEPT)
        except StorageFull as full:
            # On a copy-on-write file system, even deleting files needs space. The new snapshot is durable anyway, so
            # the log may still be compacted.
            _log.warning("could not delete older snapshots: %s", full)

    async def _fold_digest(self, machine: Machine) -> None:
        """Hash the changed rows in small batches before a snapshot is taken, so that starting the snapshot is quick.

        Commands keep changing rows between the batches. Each batch hashes more rows than have changed since the
        previous batch, so the loop still terminates.
        """
        before = machine.tables.stale_rows
        while (stale := machine.tables.stale_rows) > ROWS_A_FOLD:
            machine.tables.fold(ROWS_A_FOLD + max(0, stale - before))
            before = machine.tables.stale_rows
            await trio.lowlevel.checkpoint()

    def open(self, meta: SnapshotMeta) -> SnapshotReader:
        """Open the snapshot described by ``meta`` for reading. Raise ``SnapshotNotFound`` if it no longer exists."""
        return self._store.find(meta.id)

    def stored(self) -> Sequence[Manifest]:
        """Return the manifests of this replica's snapshots, newest first."""
        return self._store.list()

    # Fetching.

    @property
    def is_receiving(self) -> bool:
        """Return whether a snapshot from the leader is being downloaded or loaded."""
        return self._fetch is not None or self._arriving is not None or self._replacing.locked()

    @property
    def missing_bytes(self) -> int:
        """Return how many bytes of a snapshot are still to be downloaded."""
        return 0 if self._fetch is None else self._fetch[1].size_bytes - self._fetch[1].received_bytes

    @property
    def advanced_ns(self) -> int | None:
        """Return when the snapshot that is being received last made progress, or None if no data has arrived."""
        if self._arriving is not None or self._replacing.locked():
            return self._clock.monotonic_ns()
        return None if self._fetch is None else self._fetch[1].advanced_ns

    def fetch(self, message: InstallSnapshot, arrived: Callable[[InstallSnapshot], object], machine: Machine) -> None:
        """Download the snapshot that ``message`` offers, load it for ``machine``, and then call ``arrived``."""
        if self._arriving is not None and self._arriving.meta.id == message.meta.id:
            self._arriving = message  # the leader has repeated its offer
            return
        if self._ready is not None and self._ready.meta.id == message.meta.id:
            arrived(message)
            return
        if self._fetch is not None and self._fetch[0].message.meta.id == message.meta.id:
            self._fetch[0].message = message
            return
        self._drop_fetch()
        wanted = _Wanted(message, arrived, machine)
        try:
            self._store.find(message.meta.id).close()
        except SnapshotNotFound:
            self._fetch = wanted, Fetch(self._store, message.meta.id, self._clock.monotonic_ns())
            self._download = Progress(self._clock.monotonic_ns, self.namespace, "downloading a snapshot", "bytes")
            self._ask(*self._fetch)
        except StorageFull as full:  # the leader repeats its offer
            self._shortages.note(full)
        else:
            self._arrive(wanted, None)

    def _arrive(self, wanted: _Wanted, fetch: Fetch | None) -> None:
        """Verify and load a snapshot that is now fully available on this node.

        ``fetch`` is the finished download, or None if the snapshot was already in the store.
        """
        self._fetch = None
        self._arriving = wanted.message

        def read() -> _Ready | Exception:
            try:
                if fetch is not None:
                    fetch.commit()
                    self._reap()
                with closing(self._store.find(wanted.message.meta.id)) as reader:
                    if self.spawn is None or not is_large(reader):
                        return self._read(reader, wanted.machine)
                    with self._work("checking a snapshot") as progress:
                        check_digest(reader, progress)
                    return _Ready(reader.meta, None, None)
            except (SnapshotCorrupt, SnapshotNotFound, StorageFull) as error:
                return error

        async def read_apart() -> None:
            self._arrived(wanted, fetch, await self.run_in_worker(read))

        if self.spawn is None:
            self._arrived(wanted, fetch, read())
        else:
            self.spawn(read_apart)

    def _arrived(self, wanted: _Wanted, fetch: Fetch | None, outcome: _Ready | Exception) -> None:
        message, self._arriving = self._arriving or wanted.message, None
        if isinstance(outcome, Exception):
            self._discarded(message.sender.peer_id, outcome)
            if fetch is not None:
                fetch.cancel()
            return
        self._ready, self._ready_ns = outcome, self._clock.monotonic_ns()
        wanted.arrived(message)

    @property
    def needs_ticks(self) -> bool:
        return self._ready is not None or self.is_receiving or len(self.offers) > 0

    def tick(self) -> None:
        """Request missing chunks again, and abandon downloads and offers that have been idle for ``STALLED_NS``."""
        now_ns = self._clock.monotonic_ns()
        if self._ready is not None and now_ns - self._ready_ns > STALLED_NS:
            self._ready = None  # the core did not need the snapshot, because the entries arrived first
        if self._fetch is not None:
            wanted, fetch = self._fetch
            if fetch.is_stalled(now_ns):
                self._drop_fetch()
            else:
                self._ask(wanted, fetch)
        for member in self.offers.drop_stalled(now_ns):
            self.on_failed(member)

    def offered(self, member: Member, meta: SnapshotMeta) -> None:
        """Open the snapshot that was just offered to ``member``, so that the member can download it."""
        try:
            self.offers.add(member, meta.id, self._clock.monotonic_ns())
        except SnapshotNotFound:
            self.on_failed(member)  # the snapshot has been deleted, so a newer one will be offered
        except StorageFull as full:
            self._shortages.note(full)
            self.on_failed(member)

    def _discarded(self, peer_id: str, error: Exception) -> None:
        _log.warning("discarded a snapshot from peer %s: %s", peer_id, error)
        if isinstance(error, StorageFull):
            self.full_ns, self.lacked_space = self._clock.monotonic_ns(), error.lacks_space

    def _drop_fetch(self) -> None:
        if self._fetch is not None:
            self._fetch[1].cancel()
        self._fetch = None

    def _ask(self, wanted: _Wanted, fetch: Fetch) -> None:
        for frame in fetch.requests(self._clock.monotonic_ns()):
            self.send(wanted.message.sender.peer_id, frame, False)

    def take_frame(self, sender: str, frame: bytes) -> None:
        """Handle a peer's PULL (chunk request) or CHUNK frame. Raise ``WireError`` if it is malformed."""
        try:
            if frame[0] == wire.PULL:
                identifier, offset = wire.unpack(frame)
                if piece := self.offers.piece(sender, identifier, offset, self._clock.monotonic_ns()):
                    self.send(sender, piece, True)
            else:
                identifier, offset, data = wire.unpack(frame)
                self._take_piece(sender, identifier, offset, data)
        except (ValueError, TypeError) as error:
            raise wire.WireError(f"malformed snapshot chunk or chunk request: {error}") from error

    def _take_piece(self, peer_id: str, identifier: bytes, offset: int, data: bytes) -> None:
        if self._fetch is None:
            return
        wanted, fetch = self._fetch
        if (wanted.message.meta.id, wanted.message.sender.peer_id) != (identifier, peer_id):
            return
        try:
            is_whole = fetch.receive(offset, data, self._clock.monotonic_ns())
        except (SnapshotCorrupt, StorageFull) as error:
            self._discarded(peer_id, error)
            self._drop_fetch()
            return
        if self._download is not None and fetch.size_bytes:
            self._download.advance(fetch.received_bytes, fetch.size_bytes)
        if is_whole:
            self._arrive(wanted, fetch)
        else:
            self._ask(wanted, fetch)

    def close(self) -> None:
        self._drop_fetch()
        self.offers.clear()


async def run_at_once(work: Callable[[], Any]) -> Any:
    """Run ``work`` in the current thread.

    Use this instead of a worker thread where blocking the event loop is harmless.
    """
    return work()
