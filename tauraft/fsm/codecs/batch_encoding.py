"""Checks and encodes many keys or rows of one type at once, for bulk writes and for hashing the state.

A batch of dataclasses or tuples is split into one column per field, and the types in a column are checked together.
Compared with encoding the values one by one, this takes a third of the time and produces the same bytes.

This module handles only *plain* values, which need no conversion. The plain types are msgpack's own scalar types,
``Literal`` types, and tuples whose items have those types. A dataclass with such fields is plain too, if creating it
runs no custom code. The caller must pass any other batch to the type's own codec, which converts each value or explains
what is wrong with it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from itertools import chain
from operator import attrgetter
from typing import Any, TypeAlias

import msgpack

from tauraft.fsm.codecs.codec import codec_of
from tauraft.fsm.codecs.record_codec import REQUIRED, packed_default, unconverted_classes
from tauraft.fsm.packing import INT_MAX, INT_MIN
from tauraft.fsm.schema import FixedTuple, OneOf, Record, Repeated, Scalar, Schema, Union

Column: TypeAlias = Sequence[Any]


def encode_plain(schema: Schema, values: Column) -> Iterator[bytes] | None:
    """Return an iterator over the encoded ``values``, or None if any value is not plain.

    A value is *plain* if it matches ``schema`` and needs no conversion, like an int in an int field.

    Values are encoded lazily, because they may be large. The iterator raises ``UnicodeEncodeError`` for a string with a
    lone surrogate.
    """
    packed = _packer(schema)(values) if values else ()
    return None if packed is None else map(msgpack.Packer().pack, packed)


@lru_cache(maxsize=4_096)
def _packer(schema: Schema) -> Callable[[Column], Column | None]:
    if schema.traits:
        return lambda values: None
    if isinstance(schema, Record) and schema.fields and not schema.has_own_init:
        return _record_packer(schema)
    return lambda values: values if _is_plain(schema, values) else None


def _record_packer(schema: Record) -> Callable[[Column], Column | None]:
    readers = [attrgetter(field.name) for field in schema.fields]
    defaults = [packed_default(field, codec_of(field.schema)) for field in schema.fields]
    pack_one = codec_of(schema).pack

    def pack(values: Column) -> Column | None:
        if set(map(type, values)) != {schema.cls}:
            return None
        columns = [list(map(read, values)) for read in readers]
        if not all(map(_is_plain, schema.parts, columns)):
            return None
        while (default := defaults[len(columns) - 1]) is not REQUIRED:
            has_default = _has_default(columns[-1], default)
            if has_default is False:
                break
            if has_default is None or len(columns) == 1:
                # Encode the values one by one, because their stored arrays differ in length or are empty.
                return list(map(pack_one, values))
            columns.pop()
        return list(zip(*columns, strict=True))

    return pack


def _has_default(column: Column, default: Any) -> bool | None:
    """Compare all values of one field with that field's encoded ``default``.

    Return True if all values equal the default, and False if none does. Return None if only some do, or if ``==``
    cannot tell whether they have the same encoding.
    """
    if default == []:
        default = ()
    elif type(default) in (float, list):
        return None  # equal values can have different bytes, such as 0.0 and -0.0
    count = column.count(default)
    if count == len(column) and set(map(type, column)) == {type(default)}:
        return True
    return None if count else False


def _is_plain(schema: Schema, values: Column) -> bool:
    classes = set(map(type, values))
    match schema:
        case Scalar():
            return _are_plain_scalars(schema, values, classes)
        case Union() if schema.tags is None and all(isinstance(part, Scalar) for part in schema.parts):
            return len(unconverted_classes(schema)) == len(schema.parts) and _are_plain_scalars(schema, values, classes)
        case OneOf():
            return classes <= {str} and set(values) <= set(schema.values)
        case FixedTuple() if classes <= {tuple} and set(map(len, values)) <= {len(schema.parts)}:
            return all(map(_is_plain, schema.parts, zip(*values, strict=True)))
        case Repeated() if classes <= {tuple}:
            return _is_plain(schema.item, list(chain.from_iterable(values)))
    return False


def _are_plain_scalars(schema: Schema, values: Column, classes: set[type]) -> bool:
    if not classes <= unconverted_classes(schema):
        return False
    if int not in classes:
        return True
    numbers = values if len(classes) == 1 else [value for value in values if type(value) is int]
    return bool(min(numbers) >= INT_MIN and max(numbers) <= INT_MAX)
