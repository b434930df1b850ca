"""Converts the attributes of an error to plain MessagePack values and back.

Unlike messages and rows, errors have no declared fields, so each value carries its own type: None, bools, numbers,
text and bytes stand for themselves, and everything else is a list that begins with a tag.

Nothing is unpickled or imported, and no constructor of a dataclass runs. An enum, dataclass or named tuple is rebuilt
only if the receiver has already loaded its class. If the class is not loaded, the receiver gets the enum's value, a
dict or a tuple instead.

``tauraft.errors`` imports this module on first use, so that a process starts without importing ``decimal`` and
``uuid``.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator, Mapping, Set
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any, Final
from uuid import UUID
from zlib import crc32

MAX_DEPTH: Final = 16
MAX_ITEMS: Final = 10_000  # per attribute; this also stops the packing of a value that contains itself

# Types that are sent as text. ``datetime`` is a subclass of ``date``, so it comes first.
_AS_TEXT: Final[dict[str, tuple[type, Callable[[Any], str], Callable[[str], Any]]]] = {
    "decimal": (Decimal, str, Decimal),
    "uuid": (UUID, str, UUID),
    "datetime": (datetime, datetime.isoformat, datetime.fromisoformat),
    "date": (date, date.isoformat, date.fromisoformat),
    "time": (time, time.isoformat, time.fromisoformat),
    "int": (int, hex, lambda text: int(text, 16)),  # only for integers beyond 64 bits
}
_COLLECTIONS: Final[dict[str, type]] = {"list": list, "tuple": tuple, "set": set, "frozenset": frozenset}
_found: dict[tuple[str, bytes], type] = {}


def pack_value(value: Any) -> Any:
    """Convert ``value`` to types that MessagePack can encode. For example, ``(1, 2)`` becomes ``["tuple", 1, 2]``.

    Objects of unsupported types become None.

    Raises ``ValueError`` if the value is nested too deeply or has too many items.
    """
    items = 0

    def pack(value: Any, depth: int) -> Any:
        nonlocal items
        items += 1
        if depth > MAX_DEPTH or items > MAX_ITEMS:
            raise ValueError(
                f"an attribute of an exception must have at most {MAX_ITEMS} items, nested at most {MAX_DEPTH} levels "
                "deep, to be sent to another process"
            )
        return _pack(value, lambda inner: pack(inner, depth + 1))

    return pack(value, 0)


def _pack(value: Any, pack: Callable[[Any], Any]) -> Any:
    kind = type(value)
    if isinstance(value, Enum):
        return ["enum", kind.__name__, origin_of(kind), pack(value.value)]
    if value is None or isinstance(value, float | str | bytes):
        return value
    if isinstance(value, int) and -(1 << 63) <= value < 1 << 64:
        return value
    for tag, (text_kind, to_text, _) in _AS_TEXT.items():
        if isinstance(value, text_kind):
            return [tag, to_text(value)]
    if isinstance(value, timedelta):
        return ["timedelta", value.days, value.seconds, value.microseconds]
    if dataclasses.is_dataclass(kind):
        fields = {field.name: pack(getattr(value, field.name)) for field in dataclasses.fields(kind)}
        return ["dataclass", kind.__name__, origin_of(kind), fields]
    if isinstance(value, tuple) and hasattr(kind, "_fields"):
        return ["namedtuple", kind.__name__, origin_of(kind), [pack(item) for item in value]]
    if isinstance(value, list | tuple):
        return ["list" if isinstance(value, list) else "tuple", *map(pack, value)]
    if isinstance(value, Set):
        # The order of a set differs between processes, and ``repr`` differs between versions of Python.
        return ["set" if isinstance(value, set) else "frozenset", *sorted(map(pack, value), key=ascii)]
    if isinstance(value, Mapping):
        return ["dict", *([pack(key), pack(item)] for key, item in value.items())]
    return None


def unpack_value(plain: Any) -> Any:
    """Rebuild a value from the result of ``pack_value``. An unknown tag, from a newer tauraft, gives None."""
    match plain:
        case [str(tag), str(text)] if tag in _AS_TEXT:
            return _AS_TEXT[tag][2](text)
        case [str(tag), *items] if tag in _COLLECTIONS:
            return _COLLECTIONS[tag](map(unpack_value, items))
        case ["dict", *pairs]:
            return {unpack_value(key): unpack_value(item) for key, item in pairs}
        case ["timedelta", days, seconds, microseconds]:
            return timedelta(days, seconds, microseconds)
        case ["enum", name, origin, value]:
            return _enum(_loaded_class(Enum, name, origin), unpack_value(value))
        case ["namedtuple", name, origin, items]:
            kind, values = _loaded_class(tuple, name, origin), tuple(map(unpack_value, items))
            return tuple.__new__(kind, values) if kind and len(getattr(kind, "_fields", ())) == len(values) else values
        case ["dataclass", name, origin, dict(fields)]:
            values_by_name = {field: unpack_value(value) for field, value in fields.items()}
            return _dataclass(_loaded_class(object, name, origin), values_by_name)
        case list() | dict():
            return None
    return plain


def origin_of(kind: type) -> bytes:
    """Return a checksum of the module and qualified name of a class, to distinguish classes of the same name.

    The checksum has a fixed size, so the size of a stored error does not depend on the module's name on each member.
    """
    return crc32(f"{kind.__module__}:{kind.__qualname__}".encode(errors="replace")).to_bytes(4, "big")


def best_match(candidates: list[type], origin: bytes) -> type | None:
    """Choose the local class for a received value, among ``candidates`` that all have the right ``__name__``.

    ``origin`` identifies the module and qualified name of the sender's class. Return the newest candidate that matches
    it.

    There may be no match, because the class has moved or its module is ``__main__`` on one side. If the candidates are
    then just redefinitions of one class, return the newest. If they are different classes, return None.
    """
    newest = {origin_of(kind): kind for kind in candidates}
    return newest.get(origin, candidates[-1] if len(newest) == 1 else None)


def _enum(kind: type | None, value: Any) -> Any:
    try:
        return value if kind is None else kind(value)
    except ValueError:  # an enum member that this process does not know yet
        return value


def _dataclass(kind: type | None, values: dict[str, Any]) -> Any:
    if kind is None or not dataclasses.is_dataclass(kind) or hasattr(kind, "__del__"):
        return values
    if {field.name for field in dataclasses.fields(kind)} != values.keys():
        return values
    instance: object = object.__new__(kind)
    for name, value in values.items():
        object.__setattr__(instance, name, value)
    return instance


def _loaded_class(base: type, name: str, origin: bytes) -> type | None:
    kind = _found.get((name, origin))
    if kind is None:
        kind = best_match([kind for kind in _subclasses(base) if kind.__name__ == name], origin)
        # Cache the result, because the search takes milliseconds. A class that is defined inside a function is not
        # cached, because it may be defined again.
        if kind is not None and origin_of(kind) == origin and "<locals>" not in kind.__qualname__:
            _found[name, origin] = kind
    return kind if kind is not None and issubclass(kind, base) else None


def _subclasses(base: type) -> Iterator[type]:
    direct: list[type] = type.__subclasses__(base)
    for kind in direct:
        yield kind
        yield from _subclasses(kind)
