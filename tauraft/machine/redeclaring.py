"""Decides whether a plugin's edited declarations can read its stored state, and records them in it (SAFETY 100).

No replica runs this code. ``node.redeclaration`` calls it on a snapshot, when there is no log to replay and no other member.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from itertools import pairwise
from typing import Any

from tauraft.errors import InvalidCommand
from tauraft.fsm import FSM
from tauraft.fsm.attributes import declared_indexes, own_indexes
from tauraft.fsm.codec import names_of
from tauraft.fsm.compatibility import Incompatible, merge
from tauraft.fsm.packing import pack_bytes, unpack_bytes
from tauraft.machine.apply import Machine
from tauraft.machine.pending_work import commands_of
from tauraft.machine.plugin_schemas import merged, schema_bytes
from tauraft.machine.registry import Registry
from tauraft.machine.tables import StoredSchema
from tauraft.names import SYSTEM, is_bundled
from tauraft.protocol.system import Deferred


class EditedRegistry(Registry):
    """A view of ``registry`` that loads a snapshot with edited third-party plugins, if their tables still fit."""

    def __init__(self, registry: Registry) -> None:
        vars(self).update(vars(registry))

    def can_run(self, name: str, version: int, digest: bytes) -> bool:
        return super().can_run(name, version, digest) if is_bundled(name) else self.has(name, version)

    def must_match(self, name: str, stored: StoredSchema) -> None:
        parts = {part: node for part, node in unpack_bytes(stored.schema).items() if not part.startswith("command ")}
        super().must_match(name, stored if is_bundled(name) else replace(stored, schema=pack_bytes(parts)))


def redeclare(machine: Machine) -> list[str]:
    """Store the installed digest and schema of each edited plugin, and return those plugins' names.

    ``machine`` has loaded a snapshot with an ``EditedRegistry``. Raises ``Incompatible`` if an edit is not safe.
    """
    registry, system, edited = machine.registry, machine.system, []
    for fsm in machine.receipts.third_party:
        name, digest = fsm.fsm_name, registry.digest_of(fsm.fsm_name, fsm.version)
        active, stored = system.manifest[name], system.schemas.get(name)
        if digest == active.digest and (stored is None or _fits(stored, fsm)):
            continue
        if stored is None:
            raise Incompatible(f"the cluster has not stored the schema of {name}")
        if flaws := registry.flaws.get((name, fsm.version)):
            raise Incompatible(flaws)
        _check_indexes(fsm)
        schema = _schema_after(stored, fsm, _pending_tags(machine, fsm))
        machine.tables.begin()
        machine.tables.writer = SYSTEM
        system.manifest[name], system.schemas[name] = replace(active, digest=digest), replace(stored, schema=schema)
        machine.tables.commit()
        edited.append(name)
    if machine.paused:
        raise Incompatible(f"{machine.paused} is being upgraded")
    return edited


def _fits(stored: StoredSchema, fsm: FSM) -> bool:
    try:
        merged(stored.schema, schema_bytes(type(fsm)))
    except Incompatible:
        return False
    return True


def _schema_after(stored: StoredSchema, fsm: FSM, pending: set[str]) -> bytes:
    """Return the installed schema, together with what ``stored`` knows about its tables and pending commands."""
    before: dict[str, Any] = unpack_bytes(stored.schema)
    after: dict[str, Any] = unpack_bytes(schema_bytes(type(fsm)))
    for part in sorted(before.keys() & after.keys()):
        if not part.startswith("command "):
            after[part] = merge(before[part], after[part], part)
        elif part.removeprefix("command ") in pending:
            after[part] = merge(before[part], after[part], f"the pending {part}")
    return pack_bytes(after)


def _check_indexes(fsm: FSM) -> None:
    for name, index in own_indexes(fsm).items():
        rows, entries = index.table.rows, index.entries.rows
        try:
            fits = index.fits(rows, entries, max(1, len(rows), len(entries)))
        except Exception:  # the index function is plugin code
            fits = False
        if not fits or (declared_indexes(fsm)[name].is_unique and any(a[0] == b[0] for a, b in pairwise(entries))):
            raise Incompatible(f"the index {name} does not fit the stored rows, and only a new version rebuilds it")


def _pending_tags(machine: Machine, fsm: FSM) -> set[str]:
    """Return the tags of the plugin's stored commands. Raise ``Incompatible`` if one of them can no longer run."""
    found, waiting = set(), list(_stored_commands(machine))
    while waiting:
        payload, what = waiting.pop()
        name, tag = names_of(payload)
        try:
            message = machine.registry.decode(payload)
        except InvalidCommand:
            message = None
        if isinstance(message, Deferred):
            waiting.append((message.command, "deferred commands"))
        elif message is not None:
            waiting += [(part, what) for field in message.encoded_parts for part in getattr(message, field)]
        if name == fsm.fsm_name:
            if message is None or tag not in fsm.tags:
                raise Incompatible(f"the command {tag} is still needed as it was, for {what}")
            found.add(tag)
    return found


def _stored_commands(machine: Machine) -> Iterator[tuple[bytes, str]]:
    system = machine.system
    for table in (system.timers, system.wall_timers):
        yield from ((row.payload, "timers") for row in table.values() if not is_bundled(row.fsm))
    for session in machine.sessions:
        yield from commands_of(session, machine.registry)
    yield from ((call.payload, "withdrawals") for call in system.missed_calls.values() if call.payload)
