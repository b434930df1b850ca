"""Estimates how much memory keys and rows take, so that the change log and history can be bounded in bytes."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, TypeAlias

from tauraft.fsm.codec import codec_of
from tauraft.fsm.frozen import FrozenMap, OrderedFrozenSet
from tauraft.fsm.registrations import registered
from tauraft.fsm.schema import HAS_CUSTOM, Enumeration, FixedTuple, OneOf, Record, Repeated, Scalar, Schema, Union

Weigh: TypeAlias = Callable[[Any], int]


def weigher(schema: Schema) -> Weigh | None:
    """Return a function that estimates the size in bytes of values of the given type.

    Return None if all values of that type are small.
    """
    if schema.traits & HAS_CUSTOM and not isinstance(schema, Record | FixedTuple):
        # The value alone does not show which plugin's registration of its class applies.
        encode = codec_of(schema).encode_accepted
        return lambda value: len(encode(value))
    match schema:
        case Scalar(name="str" | "bytes"):
            return len
        case Scalar(name="Decimal"):
            return _weigh_decimal
        case Scalar() | Enumeration() | OneOf():
            return None
        case Union():
            if schema.optional is not None and weigher(schema.optional) is len:
                return _weigh_text_or_none
            return weigh_value if any(map(weigher, schema.parts)) else None
        case Repeated() if weigher(schema.item) is len:
            return _weigh_texts
        case FixedTuple():
            return _tuple_weigher(list(map(weigher, schema.parts)))
        case Record():
            return _record_weigher(schema)
    return weigh_value


def weigh_value(value: Any) -> int:
    """Estimate the size of any key or row in bytes, from the value alone."""
    kind = type(value)
    if kind is bytes or kind is str:
        return len(value)
    if kind is tuple or kind is OrderedFrozenSet:
        return 8 * len(value) + sum(map(weigh_value, value))
    if kind is FrozenMap:
        return sum(map(weigh_value, value.items()))
    fields = getattr(kind, "__dataclass_fields__", None)
    if fields is None:
        custom = None if value is None or kind is int else registered(kind)
        if custom is not None:
            return len(codec_of(custom).encode_accepted(value))
        return _weigh_decimal(value) if kind.__name__ == "Decimal" else 8
    total = 0
    for name in fields:
        part = getattr(value, name, None)
        total += 8 if part is None or type(part) is int else weigh_value(part)
    return total


def _record_weigher(schema: Record) -> Weigh | None:
    heavy = [(field.name, weigh) for field in schema.fields if (weigh := weigher(field.schema)) is not None]

    def weigh_row(row: Any) -> int:
        total = 0  # This runs for each row of each command, and a generator would double its cost.
        for name, weigh in heavy:
            value = getattr(row, name)
            if value is not None:
                total += weigh(value)
        return total

    return weigh_row if heavy else None


def _tuple_weigher(parts: Sequence[Weigh | None]) -> Weigh:
    heavy = [(place, weigh) for place, weigh in enumerate(parts) if weigh is not None]
    least = 16 * len(parts) - 8 * len(heavy)

    def weigh_tuple(value: tuple[Any, ...]) -> int:
        total = least
        for place, weigh in heavy:
            total += weigh(value[place])
        return total

    return weigh_tuple


def _weigh_decimal(value: Any) -> int:
    return len(str(value))


def _weigh_text_or_none(value: Any) -> int:
    return 0 if value is None else len(value)


def _weigh_texts(values: tuple[Any, ...]) -> int:
    return 8 * len(values) + sum(map(len, values))
