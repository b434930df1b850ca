"""Decides whether a plugin's edited declarations can read its stored state, and records them in it (SAFETY 100).

No replica runs this code. ``node.replay.redeclaration`` calls it on the state at the end of the log of a sole member.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from tauraft.errors import InvalidCommand
from tauraft.fsm import FSM
from tauraft.fsm.codecs.codec import names_of
from tauraft.fsm.declarations.attributes import own_indexes
from tauraft.fsm.declarations.compatibility import Incompatible, check_readable, merge
from tauraft.fsm.packing import pack_bytes, unpack_bytes
from tauraft.fsm.tables import ABSENT
from tauraft.protocol.system import Deferred
from tauraft.server.state_machine.apply import Machine
from tauraft.server.state_machine.handlers.interpreter import standard_decimals
from tauraft.server.state_machine.image import PreparedState
from tauraft.server.state_machine.registry import Registry
from tauraft.server.state_machine.tables import StoredSchema
from tauraft.server.state_machine.upgrades.pending_work import commands_of
from tauraft.server.state_machine.upgrades.plugin_schemas import answer_schema_bytes, required_digest, schema_bytes
from tauraft.util.names import SYSTEM, is_bundled


class EditedRegistry(Registry):
    """A view of ``registry`` that loads a snapshot with edited third-party plugins, if their tables still fit."""

    def __init__(self, registry: Registry) -> None:
        vars(self).update(vars(registry))
        self.rebuilds_indexes = True

    def can_run(self, name: str, version: int, digest: bytes) -> bool:
        return super().can_run(name, version, digest) if is_bundled(name) else self.has(name, version)

    def must_match(self, name: str, stored: StoredSchema) -> None:
        parts = {part: node for part, node in unpack_bytes(stored.schema).items() if not part.startswith("command ")}
        super().must_match(name, stored if is_bundled(name) else replace(stored, schema=pack_bytes(parts)))


def has_unnoticed_edits(state: PreparedState) -> bool:
    """Return whether a snapshot has loaded although an index's function or a command's optional field was edited."""
    schemas = state.loaded.rows[f"{SYSTEM}/schemas"]
    plugins = [fsm for name, fsm in state.fsms.items() if name in schemas and not is_bundled(name)]
    return bool(state.warnings) or not all(_reads_commands(fsm, schemas[fsm.fsm_name]) for fsm in plugins)


def redeclare(machine: Machine) -> list[str]:
    """Store the installed digest, schema and indexes of each edited plugin, and return those plugins' names.

    ``machine`` has loaded a snapshot with an ``EditedRegistry``. Raises ``Incompatible`` if an edit is not safe. Nothing
    is accepted during a migration, or below the level at which a cluster stores schemas.
    """
    edited = []
    for fsm in () if machine.paused else machine.receipts.third_party:
        stored = machine.system.schemas.get(fsm.fsm_name)
        try:
            if stored is not None and _redeclare(machine, fsm, stored):
                edited.append(fsm.fsm_name)
        except Incompatible as reason:
            raise Incompatible(f"in {fsm.fsm_name}, {reason}") from None
    return edited


def _redeclare(machine: Machine, fsm: FSM, stored: StoredSchema) -> bool:
    registry, system, tables, name = machine.registry, machine.system, machine.tables, fsm.fsm_name
    before, active = tables.digest(), system.manifest[name]
    digest = required_digest(name, registry.digest_of(name, fsm.version), machine.level)
    if digest != active.digest and (flaws := registry.flaws.get((name, fsm.version))):
        raise Incompatible(flaws)
    tables.begin()
    tables.writer = name
    tables.begin()
    try:
        _rebuild_indexes(fsm)
    except Incompatible:
        if digest != active.digest:
            raise
        # The cluster may already run this function, so it must load (``edited_indexes``).
        tables.rollback()
    else:
        tables.commit()
    tables.writer = SYSTEM
    if digest != active.digest or not _reads_commands(fsm, stored):
        system.manifest[name] = replace(active, digest=digest)
        system.schemas[name] = replace(stored, schema=_schema_after(stored, fsm, _pending_tags(machine, fsm)))
    tables.commit()
    return tables.digest() != before


def _reads_commands(fsm: FSM, stored: StoredSchema) -> bool:
    """Return whether ``fsm`` reads every form that its commands have had."""
    before: dict[str, Any] = unpack_bytes(stored.schema)
    try:
        for part, node in (
            unpack_bytes(schema_bytes(type(fsm))) | unpack_bytes(answer_schema_bytes(type(fsm)))
        ).items():
            if part.startswith("command ") and part in before:
                check_readable(before[part], node, part)
    except Incompatible:
        return False
    return True


def _schema_after(stored: StoredSchema, fsm: FSM, pending: set[str]) -> bytes:
    """Return the installed schema, together with what ``stored`` knows about its tables.

    Raise ``Incompatible`` if it gives a table, or a command whose tag is ``pending``, another meaning.
    """
    before: dict[str, Any] = unpack_bytes(stored.schema)
    after: dict[str, Any] = unpack_bytes(schema_bytes(type(fsm)))
    for part in sorted(before.keys() & after.keys()):
        if not part.startswith("command "):
            after[part] = merge(before[part], after[part], part)
        elif part.removeprefix("command ") in pending:
            merge(before[part], after[part], f"the pending {part}")
    return pack_bytes(after)


def _rebuild_indexes(fsm: FSM) -> None:
    for name, index in own_indexes(fsm).items():
        for entry in list(index.entries):
            del index.entries[entry]
        try:
            with standard_decimals():
                for key, row in index.table.items():
                    index.replace(key, ABSENT, row)
        except Exception as error:  # the index's function is plugin code
            raise Incompatible(f"the index {name} does not fit the stored rows ({error})") from None


def _pending_tags(machine: Machine, fsm: FSM) -> set[str]:
    """Return the tags of the plugin's stored commands. Raise ``Incompatible`` if one of them can no longer run."""
    found, waiting = set(), list(_stored_commands(machine))
    while waiting:
        payload, what = waiting.pop()
        name, tag = names_of(payload)
        try:
            message, why = machine.registry.decode(payload), ""
        except InvalidCommand as error:
            message, why = None, f" ({error})" if tag in fsm.tags else ""
        if isinstance(message, Deferred):
            waiting.append((message.command, "deferred commands"))
        elif message is not None:
            waiting += [(part, what) for field in message.encoded_parts for part in getattr(message, field)]
        if name == fsm.fsm_name:
            if message is None or tag not in fsm.tags:
                raise Incompatible(f"the command {tag} is still needed as it was, for {what}{why}")
            found.add(tag)
    return found


def _stored_commands(machine: Machine) -> Iterator[tuple[bytes, str]]:
    system = machine.system
    for table in (system.timers, system.wall_timers):
        yield from ((row.payload, "timers") for row in table.values() if not is_bundled(row.fsm))
    for session in machine.sessions:
        yield from commands_of(session, machine.registry)
    yield from ((call.payload, "withdrawals") for call in system.missed_calls.values() if call.payload)
