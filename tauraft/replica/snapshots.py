"""Snapshots of one replica: takes them while it works, restores them, and installs those that it has fetched.

*Taking*: the rows of a copy-on-write view of the state are walked in slices of about 1 ms, so that heartbeats never wait. They are encoded,
hashed and written in a worker thread. The digest of what was written must be that of the state. The finished snapshot appears at once as a
whole (``storage.snapshot_store``), and only then may the log be compacted.

*Fetching*: the core is not told of an ``InstallSnapshot`` until the files are here and verified. ``snapshot_transfer`` brings them.

*Installing*: a worker thread reads the rows into new tables and checks their digest. Only then is the core told, and the machine switches
to the new tables at once. Old rows are freed in a worker thread, too.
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
ROWS_FILE: Final = "rows.parquet"  # all that a snapshot consists of, beside its manifest

RunInWorker = Callable[[Callable[[], Any]], Coroutine[Any, Any, Any]]
_log = get_logger("tauraft.node")


@dataclass(slots=True)
class _Wanted:
    """A snapshot that the leader has offered."""

    message: InstallSnapshot
    arrived: Callable[[InstallSnapshot], object]
    machine: Machine


@dataclass(frozen=True, slots=True)
class _Ready:
    """A snapshot read into tables, or the plugin that this process lacks for it."""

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
    """The digest of all rows written to a snapshot."""

    def __init__(self) -> None:
        self._sum = 0

    def add(self, rows: Sequence[Row]) -> None:
        self._sum += sum(row_hash(name, key, row) for name, key, row in rows if name != SESSIONS)

    @property
    def digest(self) -> int:
        return self._sum % (1 << DIGEST_BITS)


class SnapshotMover:
    """See the module's docstring. All but ``take`` is called in the replica's turn."""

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
        self._ready: _Ready | None = None  # read, and not yet installed
        self.missing: PluginMissing | None = None  # for the snapshot that ``restore_newest`` found
        self._ready_ns = 0
        self._arriving: InstallSnapshot | None = None  # received completely, and being read
        # Starts a task while the replica runs. Without it, all work is done at once.
        self.spawn: Callable[[Callable[[], Coroutine[Any, Any, Any]]], object] | None = None
        self.offers = Offers(store)
        self.newest_bytes = 0  # the size of the newest snapshot taken here
        self.state_bytes = 0  # the size of the newest one taken or read here
        self.taking = Durations(shortest=23, longest=38)  # 8 ms to 4 minutes
        self.send: Callable[[str, bytes, bool], bool] = lambda peer_id, frame, bulk: False
        self.on_failed: Callable[[Member], object] = lambda member: None

    # Restoring.

    async def read_ahead(self, machine: Machine) -> None:
        """Before a replica is opened: read the newest snapshot in a worker thread, so that ``restore_newest`` need not wait."""
        self._store.open()
        reader = await self.run_in_worker(lambda: self._store.newest(0))
        if reader is not None:
            self._ready = await self.run_in_worker(lambda: self._read(reader, machine))

    def restore_newest(self, machine: Machine, at_least: int) -> SnapshotMeta | None:
        """Restore the newest snapshot into a new machine. If this process lacks a plugin for it, ``missing`` is set and
        the machine stays empty.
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
        """Restore a snapshot that was fetched before. Raises ``PluginMissing``."""
        ready, self._ready = self._ready, None
        if ready is None or ready.meta.id != meta.id:
            ready = self._read(self._store.find(meta.id), machine)
        before = machine.adopt(ready.state())
        if self.spawn is not None:
            self.spawn(lambda: self.run_in_worker(lambda: _take_apart(before)))

    def _read(self, reader: SnapshotReader, machine: Machine) -> _Ready:
        """Read the rows into tables. A million rows take ten seconds, in any thread."""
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
        """Take a snapshot of the present state; writes go on meanwhile. If ``still()`` becomes False, it is given up
        (``SnapshotNotFound``).

        Raises ``SnapshotCorrupt`` if the digest of what was written is not that of the state: then the log must be
        kept.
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
            since_pause = 0  # rows; most tables have few
            for rows in view.parts(ROWS_A_SLICE):
                gathered += rows
                since_pause += len(rows)
                # Sessions are encoded already, and may be large.
                if len(gathered) >= ROWS_A_WRITE or rows[0][0] == SESSIONS:
                    batch, gathered = gathered, []
                    await self.run_in_worker(lambda batch=batch: add(batch))  # type: ignore[misc]
                elif since_pause >= ROWS_A_SLICE:
                    await trio.lowlevel.checkpoint()
                else:
                    continue
                since_pause = 0
                if not still():
                    raise SnapshotNotFound("the state was replaced while the snapshot was taken")

            def finish() -> Manifest:
                add(gathered)
                if written.digest.to_bytes(16, "big") != view.digest:
                    raise SnapshotCorrupt("the rows that were walked are not those the digest was taken of")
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
            # On a copy-on-write file system, removing files takes space, too. The new snapshot is durable all the same, so the log may be
            # compacted.
            _log.warning("older snapshots are still there: %s", full)

    async def _fold_digest(self, machine: Machine) -> None:
        """Hash changed rows before the state is frozen, so that little is left to hash then. Each slice hashes more
        rows than changed meanwhile, so this ends.
        """
        before = machine.tables.stale_rows
        while (stale := machine.tables.stale_rows) > ROWS_A_FOLD:
            machine.tables.fold(ROWS_A_FOLD + max(0, stale - before))
            before = machine.tables.stale_rows
            await trio.lowlevel.checkpoint()

    def open(self, meta: SnapshotMeta) -> SnapshotReader:
        """Raises ``SnapshotNotFound``."""
        return self._store.find(meta.id)

    # Fetching.

    @property
    def is_receiving(self) -> bool:
        """Is a snapshot being fetched or read?"""
        return self._fetch is not None or self._arriving is not None

    def fetch(self, message: InstallSnapshot, arrived: Callable[[InstallSnapshot], object], machine: Machine) -> None:
        """Get the snapshot from the sender of ``message``, read it for ``machine``, then call ``arrived``."""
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
        """All pieces are here: read the snapshot. ``fetch`` None: the store had it already."""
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
            _log.warning("a snapshot from %s was dropped: %s", message.sender.peer_id, outcome)
            if fetch is not None:
                fetch.cancel()
            return
        self._ready, self._ready_ns = outcome, self._clock.monotonic_ns()
        wanted.arrived(message)

    def tick(self) -> None:
        """Ask again for missing pieces; give up fetches and offers that were silent for ``STALLED_NS``."""
        now_ns = self._clock.monotonic_ns()
        if self._ready is not None and now_ns - self._ready_ns > STALLED_NS:
            self._ready = None  # the core did not need it: the entries came first
        if self._fetch is not None:
            wanted, fetch = self._fetch
            if fetch.is_stalled(now_ns):
                self._drop_fetch()
            else:
                self._ask(wanted, fetch)
        for member in self.offers.drop_stalled(now_ns):
            self.on_failed(member)

    def offered(self, member: Member, meta: SnapshotMeta) -> None:
        """The core has sent ``member`` an ``InstallSnapshot``."""
        try:
            self.offers.add(member, meta.id, self._clock.monotonic_ns())
        except SnapshotNotFound:
            self.on_failed(member)  # deleted meanwhile: it is offered a newer one

    def _drop_fetch(self) -> None:
        if self._fetch is not None:
            self._fetch[1].cancel()
        self._fetch = None

    def _ask(self, wanted: _Wanted, fetch: Fetch) -> None:
        for frame in fetch.requests(self._clock.monotonic_ns()):
            self.send(wanted.message.sender.peer_id, frame, False)

    def take_frame(self, sender: str, frame: bytes) -> None:
        """Take a PULL or CHUNK frame of a peer. Raises ``WireError``."""
        try:
            if frame[0] == wire.PULL:
                identifier, offset = wire.unpack(frame)
                if piece := self.offers.piece(sender, identifier, offset, self._clock.monotonic_ns()):
                    self.send(sender, piece, True)
            else:
                identifier, offset, data = wire.unpack(frame)
                self._take_piece(sender, identifier, offset, data)
        except (ValueError, TypeError) as error:
            raise wire.WireError(f"not a piece of a snapshot: {error}") from error

    def _take_piece(self, peer_id: str, identifier: bytes, offset: int, data: bytes) -> None:
        if self._fetch is None:
            return
        wanted, fetch = self._fetch
        if (wanted.message.meta.id, wanted.message.sender.peer_id) != (identifier, peer_id):
            return
        try:
            is_whole = fetch.receive(offset, data, self._clock.monotonic_ns())
        except (SnapshotCorrupt, StorageFull) as error:
            _log.warning("a snapshot from %s was dropped: %s", peer_id, error)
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
    """Free old rows one by one: freeing a million at once would hold the GIL for a fifth of a second."""
    for rows in before:
        while rows:
            rows.popitem()


async def run_at_once(work: Callable[[], Any]) -> Any:
    """In place of a worker thread, where nothing else has to go on meanwhile."""
    return work()
