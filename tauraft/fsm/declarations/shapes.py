"""Builds the text that represents a type in a plugin's digest, and the name of a table in SQL.

The *digest* is a hash of the plugin's declarations. Members compare digests, and clusters store them, so the text that
``shape`` returns for a type can never change.

The digest does not cover class names, enum members, or fields that have a default. A plugin's author can therefore move
a class, or add a field with a default, without a new state machine version. ``tauraft.fsm.declarations.compatibility``
checks the details that the digest does not cover.
"""

from __future__ import annotations

from tauraft.fsm.schema import Custom, Enumeration, FixedTuple, Map, OneOf, Record, Repeated, Scalar, Schema, Union


def shape(schema: Schema) -> str:
    """Return the text that stands for ``schema`` in a digest."""
    match schema:
        case Scalar() | Custom():
            return schema.name
        case Record():
            required = [f"{field.name}: {shape(field.schema)}" for field in schema.fields if not field.has_default]
            return f"({', '.join(required)})"
        case Union(tags=None):
            return " | ".join(sorted(map(shape, schema.parts)))
        case Union():
            tagged = zip(schema.tags or (), map(shape, schema.parts), strict=True)
            return " | ".join(sorted(f"{tag}={member}" for tag, member in tagged))
        case OneOf():
            return f"one of {sorted(map(repr, schema.values))}"
        case Enumeration():
            return "enum"
        case Repeated(spelling="tuple"):
            return f"tuple[{shape(schema.item)}, ...]"
        case Repeated() | Map():
            return f"{schema.spelling}[{', '.join(map(shape, schema.parts))}]"
        case FixedTuple():
            return f"tuple[{', '.join(map(shape, schema.parts))}]" if schema.parts else "tuple"
    return "Any"


def view_name(table: str) -> str:
    """Return the SQL name of the table ``fsm.name/table``, which has ``_`` in place of dots and slashes."""
    return table.replace(".", "_").replace("/", "_")
