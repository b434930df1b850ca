"""Takes, fetches and installs the snapshots of one replica, without pausing it.

*Taking*: the replica walks a copy-on-write view of the state in slices of about 1 ms, so that heartbeats are never
delayed. A worker thread encodes, hashes and writes the rows, and their digest must match the state's. The finished
snapshot appears atomically (``storage.snapshot_store``), and only then may the log be compacted.

*Fetching*: the Raft core is not given an ``InstallSnapshot`` message until the files have arrived and been verified.
``snapshot_transfer`` downloads them.

*Installing*: a worker thread reads the rows into new tables and checks their digest. Only then is the core notified,
and the state machine switches to the new tables in one step. The old rows are also freed in a worker thread.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Final

import trio

from tauraft.core import InstallSnapshot, Member, SnapshotMeta
from tauraft.errors import PluginMissing
from tauraft.fsm.tables import DIGEST_BITS, row_hash
from tauraft.limits import SNAPSHOT_WRITE_BYTES
from tauraft.logs import get_logger
from tauraft.machine import SESSIONS, Machine, PreparedState, read_image
from tauraft.records import dataclass
from tauraft.replica import wire
from tauraft.replica.clock import Clock
from tauraft.replica.durations import Durations
from tauraft.replica.snapshot_transfer import STALLED_NS, Fetch, Offers
from tauraft.storage.log_store import StorageFull
from tauraft.storage.parquet import Row, TableWriter, read_tables
from tauraft.storage.snapshot_store import (
    Manifest,
    SnapshotCorrupt,
    SnapshotNotFound,
    SnapshotReader,
    SnapshotStore,
    SnapshotWriter,
)

ROWS_A_SLICE: Final = 500  # walked in about 0.5 ms
ROWS_A_WRITE: Final = 2_000
ROWS_A_FOLD: Final = 400  # about 1 ms of hashing
KEPT: Final = 3
ROWS_FILE: Final = "rows.parquet"  # a snapshot's only file apart from its manifest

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
    """A snapshot that has been loaded into tables, or the error about the missing plugin that prevented loading it."""

    meta: SnapshotMeta
    prepared: PreparedState | None
    missing: PluginMissing | None

    def state(self) -> PreparedState:
        if self.missing is not None:
            raise self.missing
        assert self.prepared is not None
        return self.prepared


def _begin_rows(writer: SnapshotWriter) -> TableWriter:
    writer.add_file(ROWS_FILE)
    return TableWriter(writer.write)


class _Written:
    """A running digest of the rows written to a snapshot."""

    def __init__(self) -> None:
        self._sum = 0

    def add(self, rows: Sequence[Row]) -> None:
        self._sum += sum(row_hash(name, key, row) for name, key, row in rows if name != SESSIONS)

    @property
    def digest(self) -> int:
        return self._sum % (1 << DIGEST_BITS)


class SnapshotMover:
    """Takes, fetches and restores the snapshots of one replica. The module docstring describes the steps.

    Its methods are called in the engine's event loop, and pass slow work to a worker thread.
    """

    def __init__(
        self,
        store: SnapshotStore,
        clock: Clock,
        run_in_worker: RunInWorker,
    ) -> None:
        self._store = store
        self._clock = clock
        self.run_in_worker = run_in_worker
        self._fetch: tuple[_Wanted, Fetch] | None = None
        self._ready: _Ready | None = None  # loaded but not yet installed
        self.missing: PluginMissing | None = None  # the plugin missing for the snapshot that ``restore_newest`` found
        self._ready_ns = 0
        self._arriving: InstallSnapshot | None = None  # fully received and being loaded
        # Starts a task while the replica is running. If it is None, all work is done synchronously.
        self.spawn: Callable[[Callable[[], Coroutine[Any, Any, Any]]], object] | None = None
        self.offers = Offers(store)
        self.newest_bytes = 0  # the size of the newest snapshot taken here
        self.state_bytes = 0  # the size of the newest snapshot taken or loaded here
        self.taking = Durations(shortest=23, longest=38)  # 8 ms to 4 minutes
        self.send: Callable[[str, bytes, bool], bool] = lambda peer_id, frame, bulk: False
        self.on_failed: Callable[[Member], object] = lambda member: None

    # Restoring.

    async def read_ahead(self, machine: Machine) -> None:
        """Load the newest snapshot in a worker thread at startup, so that ``restore_newest`` does not block."""
        self._store.open()
        reader = await self.run_in_worker(lambda: self._store.newest(0))
        if reader is not None:
            self._ready = await self.run_in_worker(lambda: self._read(reader, machine))

    def restore_newest(self, machine: Machine, at_least: int) -> SnapshotMeta | None:
        """Restore the newest snapshot with an index of at least ``at_least`` into a new state machine.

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

    def restore(self, meta: SnapshotMeta, machine: Machine) -> None:
        """Restore a previously fetched snapshot into ``machine``.

        Raise ``PluginMissing`` if it needs an unavailable plugin.
        """
        ready, self._ready = self._ready, None
        if ready is None or ready.meta.id != meta.id:
            ready = self._read(self._store.find(meta.id), machine)
        before = machine.adopt(ready.state())
        if self.spawn is not None:
            self.spawn(lambda: self.run_in_worker(lambda: _take_apart(before)))

    def _read(self, reader: SnapshotReader, machine: Machine) -> _Ready:
        """Load a snapshot's rows into new tables.

        This may run in any thread, and takes ten seconds per million rows.
        """
        self.state_bytes = reader.manifest.size_bytes
        try:
            rows = (row for chunk in read_tables(reader.read, reader.manifest.size_bytes) for row in chunk)
            return _Ready(reader.meta, read_image(machine, reader.meta, reader.manifest.extra, rows), None)
        except PluginMissing as missing:
            return _Ready(reader.meta, None, missing)
        finally:
            reader.close()

    # Taking.

    async def take(self, machine: Machine, still: Callable[[], bool]) -> SnapshotMeta:
        """Take a snapshot of the current state, without blocking writes, and return its metadata.

        Raise ``SnapshotNotFound`` if ``still()`` returns False along the way, which means that the state was replaced.
        Raise ``SnapshotCorrupt`` if the written rows do not match the state's digest. The log must not be compacted in
        either case.
        """
        began_ns = self._clock.monotonic_ns()
        await self._fold_digest(machine)
        view = machine.freeze()
        writer = self._store.begin(SnapshotMeta(view.index, view.term, view.membership))
        written = _Written()

        def add(rows: list[tuple[str, Any, Any]]) -> None:
            encoded: list[Row] = []
            size = 0
            for row in rows:
                encoded += view.encode((row,))
                size += len(encoded[-1][2])
                if size > SNAPSHOT_WRITE_BYTES:
                    write(encoded)
                    encoded, size = [], 0
            write(encoded)

        def write(encoded: list[Row]) -> None:
            written.add(encoded)
            file.add(encoded)

        try:
            file = await self.run_in_worker(lambda: _begin_rows(writer))
            gathered: list[tuple[str, Any, Any]] = []
            since_pause = 0  # counts rows across tables, because most tables are small
            for rows in view.parts(ROWS_A_SLICE):
                gathered += rows
                since_pause += len(rows)
                # Sessions are already encoded, and may be large.
                if len(gathered) >= ROWS_A_WRITE or rows[0][0] == SESSIONS:
                    batch, gathered = gathered, []
                    await self.run_in_worker(lambda batch=batch: add(batch))  # type: ignore[misc]
                elif since_pause >= ROWS_A_SLICE:
                    await trio.lowlevel.checkpoint()
                else:
                    continue
                since_pause = 0
                if not still():
                    raise SnapshotNotFound(
                        "the snapshot was abandoned, because a snapshot from the leader replaced the state in the "
                        "meantime"
                    )

            def finish() -> Manifest:
                add(gathered)
                if written.digest.to_bytes(16, "big") != view.digest:
                    raise SnapshotCorrupt(
                        "the rows written to the snapshot do not match the state's digest; the snapshot was "
                        "discarded and the log was kept"
                    )
                file.finish()
                manifest = writer.commit(view.extra)
                self._reap()
                return manifest

            manifest = await self.run_in_worker(finish)
            self.newest_bytes = self.state_bytes = manifest.size_bytes
            self.taking.add(self._clock.monotonic_ns() - began_ns)
            meta: SnapshotMeta = manifest.meta
            return meta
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
        """Hash changed rows in slices before the state is frozen, so that freezing has little left to hash.

        Each slice hashes more rows than have changed since the previous one, so the loop terminates.
        """
        before = machine.tables.stale_rows
        while (stale := machine.tables.stale_rows) > ROWS_A_FOLD:
            machine.tables.fold(ROWS_A_FOLD + max(0, stale - before))
            before = machine.tables.stale_rows
            await trio.lowlevel.checkpoint()

    def open(self, meta: SnapshotMeta) -> SnapshotReader:
        """Open the snapshot described by ``meta`` for reading. Raise ``SnapshotNotFound`` if it no longer exists."""
        return self._store.find(meta.id)

    # Fetching.

    @property
    def is_receiving(self) -> bool:
        """Return whether a snapshot from the leader is being downloaded or loaded."""
        return self._fetch is not None or self._arriving is not None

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
            self._ask(*self._fetch)
        else:
            self._arrive(wanted, None)

    def _arrive(self, wanted: _Wanted, fetch: Fetch | None) -> None:
        """Verify and load a snapshot whose download is complete.

        ``fetch`` is None if the store already had the snapshot.
        """
        self._fetch = None
        self._arriving = wanted.message

        def read() -> _Ready | Exception:
            try:
                if fetch is not None:
                    fetch.commit()
                    self._reap()
                return self._read(self._store.find(wanted.message.meta.id), wanted.machine)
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
            _log.warning("discarded a snapshot from peer %s: %s", message.sender.peer_id, outcome)
            if fetch is not None:
                fetch.cancel()
            return
        self._ready, self._ready_ns = outcome, self._clock.monotonic_ns()
        wanted.arrived(message)

    @property
    def needs_ticks(self) -> bool:
        return self._ready is not None or self._fetch is not None or len(self.offers) > 0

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
            _log.warning("discarded a snapshot from peer %s: %s", peer_id, error)
            self._drop_fetch()
            return
        if is_whole:
            self._arrive(wanted, fetch)
        else:
            self._ask(wanted, fetch)

    def close(self) -> None:
        self._drop_fetch()
        self.offers.clear()


def _take_apart(before: list[Any]) -> None:
    """Free old rows one by one, because freeing a million at once would hold the GIL for a fifth of a second."""
    for rows in before:
        while rows:
            rows.popitem()


async def run_at_once(work: Callable[[], Any]) -> Any:
    """Run ``work`` in the current thread. This replaces a worker thread where blocking the event loop does no harm."""
    return work()
