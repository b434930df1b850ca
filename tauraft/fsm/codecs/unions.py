"""Decides how the alternatives of a union type are told apart, as values and when encoded, and builds its codec."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from enum import Enum
from typing import Any, Final

from tauraft.fsm.codecs.scalars import Function, wrong_type
from tauraft.fsm.codecs.value_codec import ValueCodec
from tauraft.fsm.legacy import BELOW_LEVEL_3
from tauraft.fsm.packing import CodecError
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


# The codec of a union type is built from the codecs of its alternatives.

_NEEDS_LEVEL: Final = "this value needs cluster level 3; upgrade tauraft on all members"


def union_codec(schema: Union, members: Sequence[ValueCodec]) -> ValueCodec:
    packers = [member.pack for member in members]
    accepted = [member.pack_accepted or _as_it_is for member in members]
    if schema.tags is None:
        unpack = _unpacker_by_form(schema, members)
    else:
        packers, accepted = (list(map(_tagging, schema.tags, schema.parts, one)) for one in (packers, accepted))
        unpack = _unpacker_by_tag(schema, members)
    is_plain = schema.tags is None and all(member.pack_accepted is None for member in members)
    return ValueCodec(
        schema,
        _packer(schema, packers, has_history=not schema.traits & SINCE_LEVEL_3),
        unpack,
        None if is_plain else _packer(schema, accepted, has_history=False),
        all(member.is_exact for member in members),
    )


def member_finder[T](schema: Union, results: Sequence[T]) -> Callable[[Any], T]:
    """Return a function that maps a value to ``results[i]``, where ``i`` is the union's alternative that it matches.

    The function raises ``TypeError`` for a value of any other type.
    """
    pairs = list(zip(schema.parts, results, strict=True))
    exact = {cls: result for member, result in pairs for cls in own_classes(member)}
    # A datetime is also a date and a bool is also an int, so the more specific classes are tried first.
    candidates: list[tuple[Any, T]] = sorted(exact.items(), key=lambda item: -len(item[0].__mro__))
    candidates += [(object, result) for member, result in pairs if isinstance(member, Untyped)]
    candidates += [(related_classes(member), result) for member, result in pairs]

    def find(value: Any) -> T:
        if type(value) in exact:
            return exact[type(value)]
        for classes, result in candidates:
            if isinstance(value, classes) and (classes is object or type(value) is not bool):
                return result
        raise wrong_type(schema.text, value)

    return find


def _packer(schema: Union, packers: Sequence[Function], *, has_history: bool) -> Function:
    """Return the encoder for a union.

    ``has_history`` means that older tauraft versions rejected some valid values of this union. Below cluster level
    3, the encoder rejects those values too, so that the logs of those versions replay unchanged.
    """
    find = member_finder(schema, packers)
    by_class = {
        cls: packer
        for member, packer in zip(schema.parts, packers, strict=True)
        for cls in ({list} if isinstance(member, Repeated) and member.spelling == "Sequence" else own_classes(member))
    }
    scalars = {one.cls for one in schema.parts if isinstance(one, Scalar)}
    if float in scalars and int not in scalars and not schema.traits & SINCE_LEVEL_3:
        # Pack ints as floats, even an int that a Literal in this union lists, because earlier tauraft versions did so.
        by_class[int] = by_class[float]
    # Earlier tauraft versions recognised an alternative only by these classes and their subclasses.
    known = tuple(by_class)

    def pack(value: Any) -> Any:
        packer = by_class.get(type(value))
        if packer is not None:
            return packer(value)
        if has_history and not isinstance(value, known) and BELOW_LEVEL_3.get():
            raise TypeError(f"{wrong_type(schema.text, value)}; {_NEEDS_LEVEL}")
        return find(value)(value)

    return pack


def _unpacker_by_form(schema: Union, members: Sequence[ValueCodec]) -> Function:
    # If two alternatives of an ambiguous union have the same stored form, decode it as the alternative that earlier
    # tauraft versions chose.
    by_form = {form: member.unpack for member in members for form in stored_forms(member.schema)}
    if schema.traits & SINCE_LEVEL_3:
        by_form |= {
            form: member.unpack
            for member in members
            for form in stored_forms(member.schema)
            if not isinstance(member.schema, Untyped)
        }
        always = by_form
    else:
        always = {form: member.unpack for member in members for form in forms_before_level_3(member.schema)}

    def unpack(value: Any) -> Any:
        found = always.get(type(value))
        if found is None:
            found = None if BELOW_LEVEL_3.get() else by_form.get(type(value))
            if found is None:
                raise CodecError(f"expected {schema.text}, got {type(value).__name__}")
        return found(value)

    return unpack


def _tagging(tag: str, member: Schema, pack: Function) -> Function:
    return pack if member is NONE else lambda value: [tag, pack(value)]


def _unpacker_by_tag(schema: Union, members: Sequence[ValueCodec]) -> Function:
    by_tag = {tag: member.unpack for tag, member in zip(schema.tags or (), members, strict=True)}
    is_optional = NONE in schema.parts

    def unpack(value: Any) -> Any:
        if value is None and is_optional:
            return None
        if type(value) is not list or len(value) != 2 or type(value[0]) is not str:
            raise CodecError(f"expected a union encoded as the pair [type name, value], got {type(value).__name__}")
        if value[0] not in by_tag:
            raise CodecError(f"the union has no type named {value[0]!r:.100}")
        return by_tag[value[0]](value[1])

    return unpack


def _as_it_is(value: Any) -> Any:
    return value
