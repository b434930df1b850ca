"""Converts the whole state of a namespace to the rows of a snapshot, and back.

A ``MachineView`` is a copy-on-write view of the state at one log index, so the machine can keep applying entries while
the snapshot is written. ``read_image`` validates a snapshot and returns a ``PreparedState``, which ``Machine.adopt``
installs in one step.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any, NamedTuple

import msgpack

from tauraft.core import SnapshotMeta
from tauraft.errors import PluginMissing
from tauraft.fsm import FSM, Table
from tauraft.fsm.tables import MODULUS, LoadedRows, load_rows, row_hash
from tauraft.machine.sessions import Session
from tauraft.machine.unknown import Unknown
from tauraft.names import SYSTEM
from tauraft.records import dataclass
from tauraft.storage.snapshot_store import SnapshotCorrupt

if TYPE_CHECKING:
    from tauraft.machine.apply import Machine

SNAPSHOT_FORMAT = 1
SESSIONS = "tauraft.system/sessions"  # the table name of sessions among the rows of a snapshot


class Header(NamedTuple):
    """The part of a snapshot's state that is not stored in rows.

    ``active`` lists (name, version, digest, package) for each active plugin. The version of ``SYSTEM`` is the cluster
    level.
    """

    revision: int
    now_ns: int
    wall_ns: int
    order: int
    user_commands: int
    digest: bytes
    active: list[tuple[str, int, bytes, str]]


def read_header(extra: bytes) -> Header:
    """Decode a snapshot's header. Raises ``SnapshotCorrupt`` if it is malformed or has an unknown format."""
    try:
        form, *fields = msgpack.unpackb(extra)
        if form != SNAPSHOT_FORMAT:
            raise ValueError(f"the state has format {form}, but this version reads format {SNAPSHOT_FORMAT}")
        return Header(*fields)
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise SnapshotCorrupt(f"the snapshot's header does not decode: {error}") from error


@dataclass(frozen=True, slots=True)
class PreparedState:
    """A snapshot that has been decoded and validated, and is ready for ``Machine.adopt``."""

    meta: SnapshotMeta
    fsms: dict[str, FSM]
    tables: list[Table[Any, Any]]  # the plugins'
    loaded: LoadedRows
    sessions: list[Session]
    revision: int
    now_ns: int
    wall_ns: int
    order: int
    user_commands: int


class MachineView:
    """A copy-on-write view of the state at one log index, from which a snapshot is written while entries are
    applied.
    """

    def __init__(self, machine: Machine) -> None:
        self.index, self.term, self.membership = machine.applied_index, machine.applied_term, machine.membership
        active = [[name, row.version, row.digest, row.package] for name, row in machine.system.manifest.items()]
        digest = machine.tables.digest().to_bytes(16, "big")
        self.extra: bytes = msgpack.packb(
            [SNAPSHOT_FORMAT, machine.revision, machine.now_ns, machine.wall_ns, machine.timers.order,
             machine.user_commands, digest, active]
        )  # fmt: skip
        self.digest = digest
        self._codecs = {
            table.name: (table.key_codec.encode_accepted, table.row_codec.encode_accepted) for table in machine.tables
        }
        self._tables = machine.tables.freeze()
        self._sessions = machine.sessions.freeze()

    def parts(self, max_rows: int) -> Iterator[list[tuple[str, Any, Any]]]:
        """Yield the state in batches of at most ``max_rows`` rows. Call this on the engine's loop.

        Table rows come first, as unencoded (table, key, row) tuples. Sessions follow as (SESSIONS, id, blob).
        """
        yield from self._tables.rows(max_rows)
        for rows in self._sessions.slices(max_rows):
            yield [(SESSIONS, session_id.to_bytes(8, "big"), blob) for session_id, blob in rows]

    def encode(self, part: Iterable[tuple[str, Any, Any]]) -> list[tuple[str, bytes, bytes]]:
        """Encode rows. Any thread may do that, because rows are immutable."""
        return [
            (name, key, row) if name == SESSIONS else (name, self._codecs[name][0](key), self._codecs[name][1](row))
            for name, key, row in part
        ]

    def slices(self, max_rows: int) -> Iterator[list[tuple[str, bytes, bytes]]]:
        """Yield the state as batches of encoded rows, by applying ``encode`` to each batch from ``parts``."""
        return map(self.encode, self.parts(max_rows))

    def close(self) -> None:
        self._tables.close()
        self._sessions.close()


def read_image(
    machine: Machine, meta: SnapshotMeta, extra: bytes, rows: Iterable[tuple[str, bytes, bytes]]
) -> PreparedState:
    """Decode and validate a snapshot for ``Machine.adopt``. Any thread may call this, as ``machine`` is not changed.

    Raises ``PluginMissing`` if this process cannot run one of the snapshot's plugins, and ``SnapshotCorrupt`` if the
    snapshot is damaged.
    """
    revision, now_ns, wall_ns, order, user_commands, digest, active = read_header(extra)
    left_out = machine.registry.left_out
    fsms: dict[str, FSM] = {}
    for name, version, plugin_digest, package in active:
        if name == SYSTEM or name in left_out:
            machine.registry.must_run(name, version, plugin_digest, package)
        elif machine.registry.keeps_unknown and not machine.registry.can_run(name, version, plugin_digest):
            fsms[name] = Unknown(name, version)
        else:
            machine.registry.must_run(name, version, plugin_digest, package)
            fsms[name] = machine.registry.make(name, version)
    tables = [table for fsm in fsms.values() for table in fsm.tables()]
    sessions: list[Session] = []
    owners = {table.name: table.owner for table in (*machine.system.tables(), *tables)}
    last, hashes_left_out, schemas = "", 0, machine.system.schemas
    undecoded: list[tuple[Unknown, str, bytes, bytes]] = []

    def of_tables() -> Iterator[tuple[str, bytes, bytes]]:
        nonlocal last, hashes_left_out
        for table, key, row in rows:
            if table == SESSIONS:
                sessions.append(Session.decode(row))
                continue
            owner = table.rpartition("/")[0]
            if owner in left_out:
                hashes_left_out += row_hash(table, key, row)
                continue
            fsm = fsms.get(owner)
            if isinstance(fsm, Unknown):
                undecoded.append((fsm, table, key, row))
                continue
            if table not in owners:
                raise SnapshotCorrupt(f"the snapshot has rows of an unknown table, {table}")
            if table == schemas.name:
                # The system's tables come first, so this is checked before any row of the plugin is decoded.
                name, stored = schemas.key_codec.decode(key), schemas.row_codec.decode(row)
                if name in fsms and not isinstance(fsms[name], Unknown):
                    machine.registry.must_match(name, stored)
            last = table
            yield table, key, row

    try:
        loaded = load_rows([*machine.system.tables(), *tables], of_tables())
    except (SnapshotCorrupt, PluginMissing, MemoryError):
        raise
    except BaseException as error:  # decoding runs plugin code, and an edited row class may reject old rows
        if owners.get(last, SYSTEM) == SYSTEM:
            raise SnapshotCorrupt(f"a row of a system table in the snapshot cannot be decoded: {error}") from error
        fsm = fsms[owners[last]]
        raise PluginMissing(
            f"a stored row of {last} is refused by its class in this process ({type(error).__name__}: {error}); "
            f"put the class back as it was, make the change a version {fsm.version + 1}, and start again",
            package=machine.registry.package_of(fsm.fsm_name, fsm.version),
        ) from error
    for owner, table, key, row in undecoded:
        owner.add(loaded, table, key, row)
    if (loaded.digest + hashes_left_out) % MODULUS != int.from_bytes(digest, "big"):
        raise SnapshotCorrupt("the rows of the snapshot do not match its digest")
    tables = [table for fsm in fsms.values() for table in fsm.tables()]
    return PreparedState(
        meta, fsms, tables, loaded, sessions, revision, now_ns, wall_ns, order, user_commands
    )  # fmt: skip
