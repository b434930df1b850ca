"""Finds *flaws*: declarations in a plugin that can lose or corrupt data, but that older tauraft versions accepted.

A flaw cannot be rejected when the class is defined, because a cluster may already run the plugin and need it to open
its data. Instead, a cluster refuses to activate a plugin version that has a flaw, and logs a warning if such a version
is already active.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from tauraft.fsm import FSM, Message, answer_schema
from tauraft.fsm.codecs.codec import message_schema
from tauraft.fsm.schema import FLAWED, Schema, walk

_RESERVED_FIELDS: Final = frozenset(Message.__annotations__)


def flaws_of(fsm: type[FSM]) -> list[str]:
    """Return one sentence for each flaw of the state machine, with the field's name and the remedy."""
    found = [
        (
            f"{fsm.__name__}.{name}: tauraft sets the attribute {name!r} on every FSM, which overwrites this method; "
            "give the method another name"
        )
        for name in fsm._lost_methods
    ]
    for table, (key, row) in fsm.table_schemas.items():
        found += [*_in_schema(key, f"the key of {table}"), *_in_schema(row, table)]
    for kind in fsm.messages():
        schema = message_schema(kind)
        found += [
            *_in_schema(schema, kind.__name__),
            *_in_schema(answer_schema(kind), f"the answer of {kind.__name__}"),
        ]
        found += [
            (
                f"{kind.__name__}.{field.name}: tauraft reserves this attribute name in every message; give the field "
                "another name"
            )
            for field in schema.fields
            if field.name in _RESERVED_FIELDS
        ]
    return found


def _in_schema(schema: Schema, where: str) -> Iterator[str]:
    for path, node in walk(schema, where) if schema.traits & FLAWED else ():
        if node.flaw:
            yield f"{path}: {node.flaw}"
