"""Decides how the alternatives of a union type are told apart, both as Python values and in their encoded form."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence, Set
from enum import Enum
from typing import Any, Final

from tauraft.fsm.schema import (
    NONE,
    SINCE_LEVEL_3,
    Custom,
    Enumeration,
    FixedTuple,
    Map,
    OneOf,
    Record,
    Repeated,
    Scalar,
    Schema,
    Union,
    Untyped,
)

# For each scalar type that is converted for storage, the name of the msgpack type that it becomes.
STORED_AS: Final = {
    "datetime": "int",
    "date": "int",
    "time": "int",
    "timedelta": "list",
    "Decimal": "str",
    "UUID": "bytes",
}
_FORMS: Final = {form.__name__: form for form in (type(None), bool, int, float, str, bytes, list, dict)}
_PRIMITIVES: Final = ("None", "bool", "int", "float", "str", "bytes")


def union_of(given: Sequence[Schema], text: str) -> Schema:
    """Return the schema of a union of these types. Raises ``TypeError`` if a value could belong to two of them."""
    members = _flattened(given)
    if len(members) == 1:
        return members[0]
    is_new = any(member.traits & SINCE_LEVEL_3 for member in members) or _overlap(map(forms_before_level_3, members))
    traits = SINCE_LEVEL_3 if is_new else 0
    if any(isinstance(member, Untyped) for member in members):
        if all(isinstance(one, Untyped) or (isinstance(one, Scalar) and one.name in _PRIMITIVES) for one in members):
            return Union(members, None, text, "", traits)
        ambiguity = f"the union {text} is ambiguous, because Any includes its other types; use Any alone"
        if is_new:
            raise TypeError(ambiguity)
        return Union(members, None, text, ambiguity, traits)
    if not _overlap(map(stored_forms, members)):
        if not _overlap(map(own_classes, members)):
            return Union(members, None, text, "", traits)
    elif not is_new:
        # Tags would resolve the ambiguity, but they would change the bytes that existing clusters have stored for this
        # type.
        ambiguity = (
            f"the union {text} is ambiguous, because an enum member is stored as its value and would be read back as "
            "the other type; wrap one of the types in a frozen dataclass"
        )
        return Union(members, None, text, ambiguity, traits)
    tags = tuple([_tag(member) for member in members])
    if len(set(tags)) < len(tags) or _overlap(map(own_classes, members)):
        raise TypeError(
            f"two types of the union {text} have the same class or the same name, so they cannot be told apart; wrap "
            "each in a frozen dataclass with a name of its own"
        )
    return Union(members, tags, text, "", traits)


def _flattened(given: Iterable[Schema]) -> tuple[Schema, ...]:
    """Expand nested unions, which aliases produce, drop duplicates, and join literals that share a type."""
    members = [part for one in given for part in (one.parts if isinstance(one, Union) else (one,))]
    literals = [member for member in members if isinstance(member, OneOf)]
    if _overlap(map(own_classes, literals)):
        values = {(type(value), value): value for literal in literals for value in literal.values}
        members = [member for member in members if member not in literals] + [OneOf(tuple(values.values()))]
    return tuple(dict.fromkeys(members))


def _overlap(groups: Iterable[Set[type]]) -> bool:
    seen: set[type] = set()
    for group in groups:
        if not seen.isdisjoint(group):
            return True
        seen.update(group)
    return False


def stored_value(value: Any) -> Any:
    """Return the stored form of one value of a ``Literal``."""
    return value.value if isinstance(value, Enum) else value


def stored_forms(schema: Schema) -> Set[type]:
    """Return the types that msgpack produces when it decodes a value of ``schema``."""
    match schema:
        case Scalar():
            return {_FORMS[STORED_AS[schema.name]] if schema.name in STORED_AS else schema.cls}
        case OneOf():
            return {type(stored_value(value)) for value in schema.values}
        case Enumeration():
            return {type(value) for value in schema.members.values()}
        case Map(has_str_keys=True):
            return {dict}
        case Custom():
            return stored_forms(schema.stored)
        case Union(tags=None):
            return {form for member in schema.parts for form in stored_forms(member)}
        case Union():
            return {list, type(None)} if NONE in schema.parts else {list}
        case Untyped():
            return set(_FORMS.values())
    return {list}


def forms_before_level_3(schema: Schema) -> Set[type]:
    """Return the msgpack types that tauraft 0.3.0 and earlier expected values of ``schema`` to have.

    Those versions wrongly expected lists for enums and ``Any``.
    """
    if isinstance(schema, OneOf):
        return {type(value) for value in schema.values}
    return {list} if isinstance(schema, (Enumeration, Untyped)) else stored_forms(schema)


def own_classes(schema: Schema) -> Set[type]:
    """Return the Python classes whose instances belong to this alternative of a union."""
    match schema:
        case Scalar() | Enumeration() | Record() | Custom():
            return {schema.cls}
        case OneOf():
            return {type(value) for value in schema.values}
        case FixedTuple() | Repeated(spelling="tuple"):
            return {tuple}
        case Repeated(spelling="Sequence"):
            return {list, tuple}
        case Repeated(spelling="list"):
            return {list}
        case Repeated():
            return {frozenset}
        case Map():
            return {dict}
    return set()


def related_classes(schema: Schema) -> tuple[type, ...]:
    """Return the classes that one alternative of a union also accepts, such as ``int`` for a ``float``.

    An exact match comes first: in ``int | float``, the value 1 is encoded as an ``int``.
    """
    match schema:
        case Scalar(name="float"):
            return (int,)
        case Repeated(spelling="frozenset"):
            return (Set,)
        case Repeated():
            return (tuple, list)
        case Map():
            return (Mapping,)
    return ()


def _tag(schema: Schema) -> str:
    match schema:
        case Scalar() | Custom():
            return schema.name
        case Enumeration() | Record():
            return schema.cls.__name__
        case OneOf():
            return "literal"
        case Repeated(spelling="list" | "frozenset"):
            return schema.spelling
        case Map():
            return "mapping"
    return "tuple"
