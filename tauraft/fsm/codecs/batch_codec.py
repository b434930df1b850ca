"""Decodes many stored values of one type at once, which is how snapshots are loaded.

A batch of dataclasses or tuples is split into one column per field. The types in a column are checked together, and the
values are then built by ``map``. This takes a third of the time of decoding each value, and gives equal values.

A type whose decoding runs a plugin's code is decoded one value at a time. A batch with an invalid value is also decoded
that way, so that the type's own codec raises its usual error.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, TypeAlias

import msgpack

from tauraft.fsm.codecs.codec import CodecError, ValueCodec, codec_of
from tauraft.fsm.codecs.record_codec import REQUIRED, packed_default, unconverted_classes
from tauraft.fsm.packing import INT_MAX
from tauraft.fsm.schema import HAS_CUSTOM, MAY_ALTER, RUNS_CODE, FixedTuple, Record, Schema

Unpack: TypeAlias = Callable[[Sequence[Any]], Sequence[Any]]


def batch_decoder(schema: Schema, *, freezes: bool = False) -> Callable[[Sequence[bytes]], Sequence[Any]]:
    """Return a function that decodes a batch of stored values.

    With ``freezes=True``, mappings are decoded as ``FrozenMap`` (see ``codec_of``).

    The function raises ``CodecError`` if a value is invalid, or if plugin code such as a ``__post_init__`` changes a
    value during decoding.
    """
    codec = codec_of(schema, freezes=freezes)
    decode = _verifying(codec) if schema.traits & (MAY_ALTER | HAS_CUSTOM) else codec.decode
    unpack = None if schema.traits & RUNS_CODE else _unpacker(schema, freezes)

    def decode_batch(encoded: Sequence[bytes]) -> Sequence[Any]:
        if unpack is not None:
            try:
                return unpack(list(map(msgpack.unpackb, encoded)))
            except ValueError, TypeError, msgpack.UnpackException:
                pass
        return [decode(data) for data in encoded]

    return decode_batch


def _verifying(codec: ValueCodec) -> Callable[[bytes], Any]:
    def decode_unchanged(data: bytes) -> Any:
        value = codec.decode(data)
        if codec.encode_accepted(value) != data:
            raise CodecError(
                "decoding gives a different value from the one that was stored, because the type's __post_init__ or "
                "decode function has been edited since; undo that edit"
            )
        return value

    return decode_unchanged


def _unpacker(schema: Schema, freezes: bool) -> Unpack:
    if isinstance(schema, FixedTuple) and schema.parts:
        return _composite(schema, freezes, (), zip)
    if isinstance(schema, Record) and schema.fields and not schema.has_own_init:
        defaults = [packed_default(field, codec_of(field.schema)) for field in schema.fields]
        required = sum(default is REQUIRED for default in defaults)
        if not any(field.declared.kw_only for field in schema.fields) and REQUIRED not in defaults[required:]:
            return _composite(schema, freezes, defaults[required:], lambda *columns: map(schema.cls, *columns))
    return _single(schema, freezes)


def _composite(schema: Schema, freezes: bool, defaults: Sequence[Any], create: Callable[..., Any]) -> Unpack:
    """Return a batch decoder for a tuple or dataclass. ``defaults`` has the encoded defaults of its last fields."""
    parts = [_unpacker(part, freezes) for part in schema.parts]
    omitted = {len(parts) - count: list(defaults[len(defaults) - count :]) for count in range(len(defaults) + 1)}

    def unpack(packed: Sequence[Any]) -> Sequence[Any]:
        if set(map(type, packed)) != {list} or not (lengths := set(map(len, packed))) <= omitted.keys():
            raise CodecError(
                f"expected each stored tuple or dataclass to be an array of {min(omitted)} to {len(parts)} fields"
            )
        longest = max(lengths)
        if len(lengths) > 1:
            packed, longest = [fields + omitted[len(fields)] for fields in packed], len(parts)
        columns = [*zip(*packed, strict=True), *([default] * len(packed) for default in omitted[longest])]
        shared: dict[Any, Any] = {}
        return list(create(*[part(_sharing(column, shared)) for part, column in zip(parts, columns, strict=True)]))

    return unpack


def _sharing(column: Sequence[Any], shared: dict[Any, Any]) -> Sequence[Any]:
    """Deduplicate equal strings and ints, so that they share one object.

    Rows written at run time often share such objects. Without this, a state would need more memory after a restart.
    """
    return list(map(shared.setdefault, column, column)) if set(map(type, column)) in ({int}, {str}) else column


def _single(schema: Schema, freezes: bool) -> Unpack:
    unconverted, unpack_one = unconverted_classes(schema), codec_of(schema, freezes=freezes).unpack

    def unpack(packed: Sequence[Any]) -> Sequence[Any]:
        classes = set(map(type, packed))
        if classes <= unconverted and (int not in classes or _largest_int(packed, classes) <= INT_MAX):
            return packed
        return [unpack_one(item) for item in packed]

    return unpack


def _largest_int(packed: Sequence[Any], classes: set[type]) -> int:
    largest: int = max(packed if len(classes) == 1 else [item for item in packed if type(item) is int])
    return largest
