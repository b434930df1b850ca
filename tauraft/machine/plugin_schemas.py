"""Stores each active plugin's schema in the cluster, to detect incompatible code. Requires cluster level 3.

A plugin's author may add defaults, enum members and command fields without raising the plugin's ``version``. Two
members can therefore run the same ``version`` from different releases of the plugin's Python package. Members compare a
digest (a hash) of each plugin's declarations, but that digest leaves those details out.

The stored schema covers what the digest leaves out. It collects everything that any of those releases has declared. If
the release installed in a process contradicts the stored schema, that process stops before it applies or serves
anything.

The leader writes a plugin's first schema to the log (``Describe``) before it accepts commands. A cluster that an older
tauraft version created has no stored schemas until it reaches level 3. It then stores the schemas of the plugins as
they are installed on its leader.

A stored schema is a msgpack map from "table NAME", "key of table NAME", "index NAME" and "command TAG" to the
descriptions that ``tauraft.fsm.compatibility`` defines.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Any, Final

from tauraft.fsm import FSM, Command
from tauraft.fsm.attributes import declared_indexes
from tauraft.fsm.codec import message_schema
from tauraft.fsm.compatibility import Incompatible, describe, describe_message, merge
from tauraft.fsm.packing import pack_bytes, unpack_bytes
from tauraft.machine.tables import StoredSchema
from tauraft.protocol.system import Describe

MAX_SCHEMA_BYTES: Final = 4 << 20  # a schema must fit into one command and into one row


def schema_bytes(fsm: type[FSM]) -> bytes:
    """Return the encoded schema of the tables and commands that the state machine class ``fsm`` declares.

    Queries and their results are left out, because no stored row depends on them.
    """
    parts = {}
    for table, (key, row) in fsm.table_schemas.items():
        parts[f"key of table {table}"], parts[f"table {table}"] = describe(key), describe(row)
    for name, index in declared_indexes(fsm).items():
        parts[f"index {name}"] = describe(index.value_schema)
    for kind in fsm.messages():
        if issubclass(kind, Command):
            parts[f"command {kind.tag}"] = describe_message(message_schema(kind))
    return pack_bytes(dict(sorted(parts.items())))


@lru_cache(maxsize=256)
def merged(stored: bytes, new: bytes) -> bytes:
    """Merge two schemas of a plugin. Raises ``Incompatible`` if they contradict each other."""
    if stored == new:
        return stored
    before: dict[str, Any] = unpack_bytes(stored)
    after: dict[str, Any] = unpack_bytes(new)
    both = {part: merge(before[part], after[part], part) for part in before if part in after}
    return pack_bytes(dict(sorted((before | after | both).items())))


def after_describing(row: StoredSchema | None, command: Describe) -> StoredSchema | None:
    """Return the stored schema ``row`` updated by ``command``, or unchanged if the two are incompatible."""
    try:
        schema = command.schema if row is None or row.version != command.version else merged(row.schema, command.schema)
    except Incompatible:
        return row
    return StoredSchema(command.version, schema) if len(schema) <= MAX_SCHEMA_BYTES else row
