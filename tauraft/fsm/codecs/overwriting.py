"""Encodes a value that replaces a stored one, so that the stored value's unknown fields survive (SAFETY 115).

A dataclass that was read from a table brings its own unknown fields (``unknown_fields``). One that was newly built
inherits those of the dataclass in the same place: the same field, position of a fixed tuple, key of a mapping, or
alternative of a union. The items of a sequence or set have no such place, so they are matched by their content.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from tauraft.fsm.codecs.codec import canonical_order
from tauraft.fsm.codecs.record_codec import REQUIRED, packed_default
from tauraft.fsm.codecs.tolerant import tolerant_codec
from tauraft.fsm.codecs.unions import member_finder, stored_forms
from tauraft.fsm.codecs.unknown_fields import unknown_fields
from tauraft.fsm.codecs.value_codec import ValueCodec
from tauraft.fsm.packing import pack_bytes
from tauraft.fsm.schema import Custom, FixedTuple, Map, Record, Repeated, Schema, Union


class WouldErase(Exception):
    """Raised if it is not known which new item of a collection stands for a stored item with unknown fields."""


def pack_over(schema: Schema, value: Any, old: Any) -> Any:
    """Return the stored form of ``value``, with the unknown fields of the stored form ``old``.

    Raises ``TypeError`` if the value has the wrong type, and ``WouldErase``.
    """
    packed = _codec(schema).pack(value)
    if not has_unknown_fields(schema, old):
        return packed
    match schema:
        case Record():
            return _record_over(schema, value, old)
        case FixedTuple():
            return list(map(pack_over, schema.parts, value, old))
        case Custom():
            return pack_over(schema.stored, schema.encode(value), old)
        case Union():
            ((part, inner),) = stored_parts(schema, old)
            if member_finder(schema, schema.parts)(value) is not part:
                return packed
            return pack_over(part, value, inner) if schema.tags is None else [old[0], pack_over(part, value, inner)]
        case Map(has_str_keys=True):
            return {name: pack_over(schema.value, value[name], old.get(name)) for name in packed}
        case Map():
            return _pairs_over(schema, value, packed, old)
    assert isinstance(schema, Repeated)
    items = _items_over(schema.item, packed, old)
    return sorted(items, key=canonical_order) if schema.spelling == "frozenset" else items


def has_unknown_fields(schema: Schema, packed: Any) -> bool:
    """Return whether a dataclass anywhere in the stored form ``packed`` has more fields than its class."""
    return any(_unknown_in(schema, packed))


def stored_parts(schema: Schema, packed: Any) -> Iterable[tuple[Schema, Any]]:
    """Return the known parts of a stored form, each with its type. A form that does not fit the type has none."""
    match schema, packed:
        case Record() | FixedTuple(), list():
            return zip(schema.parts, packed, strict=False)
        case Repeated(item=item), list():
            return [(item, one) for one in packed]
        case Map(value=item), dict():
            return [(item, one) for one in packed.values()]
        case Map(), list():
            return [part for pair in packed for part in zip(schema.parts, pair, strict=False)]
        case Custom(stored=stored), _:
            return [(stored, packed)]
        case Union(tags=None), _:
            return [(part, packed) for part in schema.parts if type(packed) in stored_forms(part)][:1]
        case Union(tags=tuple(tags)), [str(tag), inner] if tag in tags:
            return [(schema.parts[tags.index(tag)], inner)]
    return ()


def _unknown_in(schema: Schema, packed: Any) -> Iterator[list[Any]]:
    if type(packed) in (list, dict):
        if isinstance(schema, Record) and type(packed) is list and len(packed) > len(schema.fields):
            yield packed[len(schema.fields) :]
        for part in stored_parts(schema, packed):
            yield from _unknown_in(*part)


def _codec(schema: Schema) -> ValueCodec:
    return tolerant_codec(schema, keeps_unknown=True, freezes=True)


def _record_over(schema: Record, value: Any, old: list[Any]) -> list[Any]:
    packed = [
        pack_over(field.schema, getattr(value, field.name), old[place] if place < len(old) else None)
        for place, field in enumerate(schema.fields)
    ]
    own = unknown_fields(value)
    if unknown := old[len(packed) :] if own is None else own:
        return [*packed, *unknown]
    for field in reversed(schema.fields):
        default = packed_default(field, _codec(field.schema))
        if default is REQUIRED or pack_bytes(default) != pack_bytes(packed[-1]):
            break
        del packed[-1]
    return packed


def _pairs_over(schema: Map, value: Any, packed: list[Any], old: list[Any]) -> list[Any]:
    if any(has_unknown_fields(schema.key, key) for key, _ in old):
        pairs = _items_over(FixedTuple(schema.parts), packed, old)
    else:
        before, keys = {pack_bytes(key): one for key, one in old}, map(_codec(schema.key).pack, value)
        pairs = [
            [key, pack_over(schema.value, one, before.get(pack_bytes(key)))]
            for key, one in zip(keys, value.values(), strict=True)
        ]
    return sorted(pairs, key=lambda pair: canonical_order(pair[0]))


def _items_over(schema: Schema, new: list[Any], old: list[Any]) -> list[Any]:
    """Give each rebuilt item the unknown fields of an old item that is otherwise equal.

    Items may also be added, be removed, or be changed while they keep their unknown fields. But if an item with unknown
    fields has gone and an unrelated one has come, the handler may have rebuilt the former, so this raises ``WouldErase``.
    """
    old_forms, new_forms = list(map(pack_bytes, old)), list(map(pack_bytes, new))
    if len(old) == len(new) and new_forms == [_known_part(schema, item) for item in old]:
        return old  # all items were rebuilt, and only their order tells equal ones apart
    gone: dict[bytes, list[Any]] = {}
    for place in _places_beyond(old_forms, new_forms):
        if has_unknown_fields(schema, old[place]):
            gone.setdefault(_known_part(schema, old[place]), []).append(old[place])
    items, added = new.copy(), Counter[bytes]()
    for place in _places_beyond(new_forms, old_forms):
        if not has_unknown_fields(schema, new[place]) and (equal := gone.get(_known_part(schema, new[place]))):
            items[place] = equal.pop(0)
        else:
            added[pack_bytes(list(_unknown_in(schema, new[place])))] += 1
    lost = Counter(pack_bytes(list(_unknown_in(schema, item))) for equal in gone.values() for item in equal)
    if lost - added and added - lost:
        raise WouldErase
    return items


def _places_beyond(forms: Sequence[bytes], others: Sequence[bytes]) -> Iterator[int]:
    """Yield the places of those ``forms`` that are left when each of the ``others`` has cancelled an equal one."""
    left = Counter(others)
    for place, form in enumerate(forms):
        left[form] -= 1
        if left[form] < 0:
            yield place


def _known_part(schema: Schema, packed: Any) -> bytes:
    codec = tolerant_codec(schema, keeps_unknown=False, freezes=True)
    try:
        return codec.encode(codec.unpack(packed))
    except Exception:  # this code cannot decode the item, so it cannot have built an equal one
        return pack_bytes(packed)
