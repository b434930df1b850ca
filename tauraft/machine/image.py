"""The whole state of a namespace as a snapshot has it: a view to be written, and the way back.

A ``MachineView`` is a copy-on-write view of the state at one index: the machine goes on while it is written. ``read_image`` checks a
snapshot and returns a ``PreparedState``, which ``Machine.adopt`` installs at once.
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
    """What a snapshot says of its state, beside the rows. ``active``: (name, version, digest, package) of each
    plugin, and of ``SYSTEM`` the cluster's level.
    """

    revision: int
    now_ns: int
    wall_ns: int
    order: int
    user_commands: int
    digest: bytes
    active: list[tuple[str, int, bytes, str]]


def read_header(extra: bytes) -> Header:
    """Raises ``SnapshotCorrupt``."""
    try:
        form, *fields = msgpack.unpackb(extra)
        if form != SNAPSHOT_FORMAT:
            raise ValueError(f"a state of format {form}; this version reads {SNAPSHOT_FORMAT}")
        return Header(*fields)
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise SnapshotCorrupt(f"the snapshot's header does not decode: {error}") from error


@dataclass(frozen=True, slots=True)
class PreparedState:
    """A snapshot, read and checked."""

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
    """The state at one index, to be written as a snapshot while the machine goes on."""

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
        """The rows in slices, for the engine's loop: (table, key, row) as the tables have them, then sessions as
        (SESSIONS, id, blob).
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
        """``parts`` and ``encode`` together."""
        return map(self.encode, self.parts(max_rows))

    def close(self) -> None:
        self._tables.close()
        self._sessions.close()


def read_image(
    machine: Machine, meta: SnapshotMeta, extra: bytes, rows: Iterable[tuple[str, bytes, bytes]]
) -> PreparedState:
    """Read and check the state in a snapshot, for ``adopt``. Changes nothing in ``machine``, so any thread may do it.
    Raises ``PluginMissing``, ``SnapshotCorrupt``.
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
                raise SnapshotCorrupt(f"the snapshot has rows of {table}, which there is not")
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
    except BaseException as error:  # decoding a row runs code of the plugin: its class may refuse what it took before
        if owners.get(last, SYSTEM) == SYSTEM:
            raise SnapshotCorrupt(f"a row of the snapshot does not fit: {error}") from error
        fsm = fsms[owners[last]]
        raise PluginMissing(
            f"a row of {last} that the cluster has is refused by its class in this process ({type(error).__name__}: {error}); put the "
            f"class back as it was, make the change a version {fsm.version + 1}, and start again",
            package=machine.registry.package_of(fsm.fsm_name, fsm.version),
        ) from error
    for owner, table, key, row in undecoded:
        owner.add(loaded, table, key, row)
    if (loaded.digest + hashes_left_out) % MODULUS != int.from_bytes(digest, "big"):
        raise SnapshotCorrupt("the rows of the snapshot are not those its digest was taken of")
    tables = [table for fsm in fsms.values() for table in fsm.tables()]
    return PreparedState(
        meta, fsms, tables, loaded, sessions, revision, now_ns, wall_ns, order, user_commands
    )  # fmt: skip
