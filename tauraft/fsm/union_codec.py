"""Builds the codec of a union type from the codecs of its alternatives. ``tauraft.fsm.unions`` tells them apart."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, TypeVar

from tauraft.fsm.codecs.scalars import Function, wrong_type
from tauraft.fsm.codecs.value_codec import ValueCodec
from tauraft.fsm.legacy import BELOW_LEVEL_3
from tauraft.fsm.packing import CodecError
from tauraft.fsm.schema import NONE, SINCE_LEVEL_3, Repeated, Scalar, Schema, Union, Untyped
from tauraft.fsm.unions import forms_before_level_3, own_classes, related_classes, stored_forms

T = TypeVar("T")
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


def member_finder(schema: Union, results: Sequence[T]) -> Callable[[Any], T]:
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

    ``has_history`` means that older tauraft versions rejected some valid values of this union. Until the whole cluster
    is upgraded (to cluster level 3), the encoder rejects those values too, so that old and new members behave alike.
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
