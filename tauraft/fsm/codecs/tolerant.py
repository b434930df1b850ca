"""Builds the codecs for values that another release of a plugin has written (SAFETY 115).

They are slower than the ordinary codecs, so callers use them only after those have failed. They differ in two ways:

- A dataclass may have further fields at its end. These are either dropped, or kept in a carrier (``unknown_fields``).
- Decoding gives the value that was stored, or raises. A field that ``__post_init__`` changes is put back. An enum or a
  registered type that would come back as something else is refused.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import lru_cache
from typing import Any

from tauraft.fsm.codecs.codec import codec_from_parts, message_schema
from tauraft.fsm.codecs.record_codec import REQUIRED, array_codec, map_codec, packed_default
from tauraft.fsm.codecs.unknown_fields import (
    CARRIERS,
    unknown_fields,
    with_unknown_fields,
    without_unknown_fields,
)
from tauraft.fsm.codecs.value_codec import ValueCodec
from tauraft.fsm.packing import CodecError, is_same
from tauraft.fsm.schema import Custom, Enumeration, Map, Record, Repeated, Schema


@lru_cache(maxsize=8_192)
def tolerant_codec(schema: Schema, *, keeps_unknown: bool, freezes: bool = False) -> ValueCodec:
    """Return the codec of a schema that accepts unknown fields, and keeps or drops them in both directions."""
    parts = [
        tolerant_codec(part, keeps_unknown=keeps_unknown, freezes=freezes and not isinstance(schema, Custom))
        for part in schema.parts
    ]
    codec = codec_from_parts(schema, parts, freezes=freezes, restores=True, keeps_order=False)
    match schema:
        case Record():
            return _record(schema, codec, parts, keeps_unknown)
        case Enumeration():
            return replace(codec, unpack=lambda packed: _member(codec, schema.cls, packed))
        case Custom():
            return replace(codec, unpack=lambda packed: _registered(codec, parts[0], schema, packed))
        case Map() | Repeated(spelling="frozenset"):
            return replace(codec, unpack=lambda packed: _distinct(codec, packed))
    return codec


@lru_cache(maxsize=4_096)
def tolerant_message_codec(kind: type) -> ValueCodec:
    """Return a codec for a message class that drops unknown parameters, and the unknown fields inside the known ones."""
    schema = message_schema(kind)
    codec = map_codec(schema, [tolerant_codec(part, keeps_unknown=False) for part in schema.parts])
    names = [field.name for field in schema.fields]
    return replace(codec, unpack=lambda packed: codec.unpack({name: packed[name] for name in names if name in packed}))


def decode_known_fields(codec: ValueCodec, data: bytes) -> Any:
    """Decode an answer or a watched row, without the fields that a newer release has added. Raises ``CodecError``."""
    try:
        return codec.decode(data)
    except CodecError:
        return tolerant_codec(codec.schema, keeps_unknown=False).decode(data)


def _record(schema: Record, codec: ValueCodec, parts: Sequence[ValueCodec], keeps_unknown: bool) -> ValueCodec:
    kind, count = schema.cls, len(parts)
    defaults = list(map(packed_default, schema.fields, parts))
    # Restoring the fields would hide from the encoder that a custom ``__init__`` changes them.
    pack_known = array_codec(schema, parts, restores=False).pack

    def pack(value: Any) -> Any:
        packed = pack_known(without_unknown_fields(value))
        if keeps_unknown and (unknown := unknown_fields(value)):
            return [*packed, *defaults[len(packed) :], *unknown]
        return packed

    def unpack(packed: Any) -> Any:
        if type(packed) is not list:
            return codec.unpack(packed)
        for field, default in zip(schema.fields[len(packed) :], defaults[len(packed) :], strict=True):
            if default is REQUIRED and not field.has_default:
                raise CodecError(f"it relies on a default for {kind.__name__}.{field.name}, which has none here")
        value = codec.unpack(packed[:count])
        # A carrier without unknown fields says that it has none, so it inherits none from the value that it replaces.
        is_carrier = keeps_unknown and (len(packed) > count or kind in CARRIERS)
        return with_unknown_fields(value, packed[count:]) if is_carrier else value

    return ValueCodec(schema, pack, unpack, pack)


def _member(codec: ValueCodec, kind: type, packed: Any) -> Any:
    """Decode an enum, whose ``_missing_`` method or ``boundary`` may turn an unknown value into a known one."""
    member: Any = codec.unpack(packed)
    if type(member) is not kind or codec.pack(member) != packed:
        raise CodecError(f"{packed!r:.50} is not a valid {kind.__name__}")
    return member


def _registered(codec: ValueCodec, stored: ValueCodec, schema: Custom, packed: Any) -> Any:
    value = codec.unpack(packed)
    if not is_same(stored.pack(schema.encode(value)), stored.pack(stored.unpack(packed))):
        raise CodecError(f"decoding and encoding the {schema.name} in it gives another value than was stored")
    return value


def _distinct(codec: ValueCodec, packed: Any) -> Any:
    value = codec.unpack(packed)
    if len(value) < len(packed):
        raise CodecError("two items of a set or keys of a mapping differ only in what this code does not know")
    return value
