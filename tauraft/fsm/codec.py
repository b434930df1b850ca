"""Converts typed values to msgpack and back, strictly by their type hints.

``compile_codec(hint)`` makes a pair of functions for a type once; after that, a value costs a few attribute look-ups and type checks. Both
directions are strict. A value of another type is refused and never converted (a bool is no int; only when packing, an int is accepted as a
float). Unknown fields are refused, and missing ones must have a default. Packing raises ``TypeError`` (the caller's mistake), unpacking
``CodecError`` (the sender's).

Possible values: None, bool, int64, float, str, bytes, datetimes with a zone (as microseconds), enums (by value), Literals, tuples, lists
and other sequences (unpacked as tuples, ``list[X]`` as lists), mappings with str keys, unions whose members can be told apart by the value,
and frozen dataclasses of these, generic ones too.

A dataclass is an array of its fields in order, up to the last one that differs from its default; so fields may be added at the end, with
defaults. A *message* is ``[fsm, tag, {field: value}]``, a map of the fields that differ from their default. So a reader that does not know
a new field can read all messages that do not use it, and equal values are equal bytes for both (docs/internals/releases.md).

No other types can come out of bytes: no pickle, no classes named by the sender, no extension types.
"""

from __future__ import annotations

import dataclasses
import enum
import types
import typing
from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from operator import call
from typing import Any, Final, Literal, TypeVar

import msgpack

from tauraft.fsm.hints import hint_of, parameters_of
from tauraft.limits import MAX_DEPTH, MAX_ELEMENTS, MAX_ENCODED_BYTES
from tauraft.records import dataclass

INT_MIN: Final = -(1 << 63)
INT_MAX: Final = (1 << 63) - 1
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)

Function = Callable[[Any], Any]
# The names that a generated function uses.
Scope = dict[str, Any]
# The dataclasses whose codecs are being made: each is a part of the one before it.
_AROUND: Final[ContextVar[tuple[type, ...]]] = ContextVar("tauraft_dataclasses_around", default=())


class CodecError(ValueError):
    """The bytes are not those of a value of the expected type."""


@dataclass(frozen=True, slots=True)
class ValueCodec:
    """``pack``/``unpack``: value <-> what msgpack takes. ``encode``/``decode``: value <-> bytes.

    A value that ``pack`` has accepted once, and that cannot change, can be encoded again at a third of the cost: if ``is_plain``, msgpack
    takes it as it is; otherwise ``pack_accepted`` packs it without checks.

    ``is_exact``: ``unpack`` gives back whatever ``pack`` accepts, with the same types. That is not so if an int is accepted as a float, or
    a list as a tuple. ``is_mutable``: a part of a value can be changed (lists, mappings, ``Any``). ``runs_code``: a class in it has a
    ``__post_init__``, which runs whenever a value is unpacked.
    """

    hint: Any
    pack: Function
    unpack: Function
    is_plain: bool = False
    is_exact: bool = False
    is_mutable: bool = False
    runs_code: bool = False
    pack_accepted: Function | None = None

    def encode(self, value: Any) -> bytes:
        """Raises ``TypeError`` if the value is not of the type."""
        return pack_bytes(self.pack(value))

    def encode_accepted(self, value: Any) -> bytes:
        """The same bytes, for a value that was accepted before."""
        if not self.is_plain:
            value = self.pack(value) if self.pack_accepted is None else self.pack_accepted(value)
        return pack_bytes(value)

    def decode(self, data: bytes) -> Any:
        """Raises ``CodecError``."""
        return self.unpack(unpack_bytes(data))


_packers: Final[list[Callable[[Any], bytes]]] = []  # that no thread uses now
_PACKER_BYTES: Final = 256 << 10  # one that has packed more keeps as much memory


def pack_bytes(value: Any) -> bytes:
    """As ``msgpack.packb``, which spends most of its time on a new packer."""
    try:
        pack = _packers.pop()
    except IndexError:
        pack = msgpack.Packer().pack
    data = pack(value)
    if len(data) <= _PACKER_BYTES:
        _packers.append(pack)
    return data


def unpack_bytes(data: bytes) -> Any:
    """Plain msgpack without extension types, within limits. Raises ``CodecError``."""
    if len(data) > MAX_ENCODED_BYTES:
        raise CodecError(f"a value of {len(data)} bytes: the limit is {MAX_ENCODED_BYTES}")
    try:
        return msgpack.unpackb(data, max_ext_len=0)
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise CodecError(f"not msgpack: {error}") from error


def limit_elements(data: bytes, most: int = MAX_ELEMENTS) -> None:
    """Raises ``CodecError`` if ``data`` has more values than ``most``, at all depths together, before any of them is
    built.
    """
    if len(data) <= most:
        return  # each value has at least one byte
    place, left, counted = 0, 1, 1
    while left and place < len(data):
        size, children, width = _HEADS[data[place]]
        if width:
            number = int.from_bytes(data[place + 1 : place + 1 + width], "big")
            size, children = (size, children * number) if children else (size + number, 0)
        place += size
        left += children - 1
        counted += children
        if counted > most:
            raise CodecError(f"more than {most} values in one message")


def names_of(payload: bytes) -> tuple[str, str]:
    """The FSM and the tag of an encoded message; its fields are not read. Raises ``CodecError``."""
    names, place = [], 1
    try:
        for _ in range(2):
            size, _, width = _HEADS[payload[place]]
            start = place + 1 + width
            place = start + int.from_bytes(payload[place + 1 : start], "big") if width else place + size
            names.append(str(payload[start:place], "utf-8"))
    except (IndexError, UnicodeDecodeError) as error:
        raise CodecError("no message") from error
    return names[0], names[1]


def _heads() -> list[tuple[int, int, int]]:
    """For each first byte of a value: its size, how many values are in it, and how many bytes give that number or its
    length.
    """
    heads = [(1, 0, 0)] * 256
    for number in range(16):
        heads[0x80 + number], heads[0x90 + number] = (1, 2 * number, 0), (1, number, 0)
    for number in range(32):
        heads[0xA0 + number] = (1 + number, 0, 0)
    for first, width in ((0xC4, 1), (0xC5, 2), (0xC6, 4), (0xD9, 1), (0xDA, 2), (0xDB, 4)):
        heads[first] = (1 + width, 0, width)
    for first, width in ((0xC7, 1), (0xC8, 2), (0xC9, 4)):
        heads[first] = (2 + width, 0, width)  # one more byte for the type of the extension
    for first, size in zip(range(0xCA, 0xD4), (5, 9, 2, 3, 5, 9, 2, 3, 5, 9), strict=True):
        heads[first] = (size, 0, 0)
    for first, size in zip(range(0xD4, 0xD9), (3, 4, 6, 10, 18), strict=True):
        heads[first] = (size, 0, 0)
    heads[0xDC], heads[0xDD], heads[0xDE], heads[0xDF] = (3, 1, 2), (5, 1, 4), (3, 2, 2), (5, 2, 4)
    return heads


_HEADS: Final = _heads()


def compile_codec(hint: Any) -> ValueCodec:
    """The codec of a type hint. Raises ``TypeError`` that names the unsupported type."""
    try:
        return _compile(hint)
    except TypeError as error:
        if "unhashable" not in str(error):
            raise
        return _build(hint)


@lru_cache(maxsize=4_096)
def _compile(hint: Any) -> ValueCodec:
    return _build(hint)


def _wrong(expected: str, value: Any) -> TypeError:
    return TypeError(f"expected {expected}, got {type(value).__name__}")


def _build(hint: Any) -> ValueCodec:
    scalar = _SCALARS.get(hint) if isinstance(hint, type) or hint is None else None
    if scalar is not None:
        return ValueCodec(hint, *scalar, is_plain=hint in _PLAIN, is_exact=hint in _PLAIN)
    if hint is Any:
        return ValueCodec(hint, _pack_any, _unpack_any, is_mutable=True)
    origin, arguments = typing.get_origin(hint), typing.get_args(hint)
    if origin in (typing.Union, types.UnionType):
        return _union(hint, arguments)
    if origin is Literal:
        return _literal(hint, arguments)
    if origin is tuple:
        return _tuple(hint, arguments)
    if origin is list:
        return _sequence(hint, arguments[0], list)
    if origin in (Sequence, frozenset, set):
        if origin is not Sequence:
            raise TypeError(f"{hint}: sets have no order that every process shares; use a tuple")
        return _sequence(hint, arguments[0], tuple)
    if origin in (dict, Mapping):
        return _mapping(hint, arguments)
    kind = origin or hint
    if isinstance(kind, type) and issubclass(kind, enum.Enum):
        return _enum(kind)
    if isinstance(kind, type) and dataclasses.is_dataclass(kind):
        return dataclasses.replace(_dataclass(kind, arguments), hint=hint)
    if isinstance(hint, TypeVar):
        raise TypeError(f"{hint} is an open type parameter: name the type")
    raise TypeError(
        f"{hint!r} cannot be stored or sent: use None, bool, int, float, str, bytes, tuples or frozen dataclasses of these"
    )


def _pack_int(value: Any) -> int:
    if type(value) is not int:
        raise _wrong("int", value)
    if not INT_MIN <= value <= INT_MAX:
        raise TypeError(f"{value} does not fit 64 bits")
    return value


def _unpack_int(value: Any) -> int:
    if type(value) is not int or not INT_MIN <= value <= INT_MAX:
        raise CodecError(f"expected a 64-bit int, got {type(value).__name__}")
    return value


def _pack_float(value: Any) -> float:
    if type(value) is float:
        return value
    if type(value) is int:
        return float(value)
    raise _wrong("float", value)


def _exactly(kind: type) -> tuple[Function, Function]:
    name = kind.__name__

    def pack(value: Any) -> Any:
        if type(value) is not kind:
            raise _wrong(name, value)
        return value

    def unpack(value: Any) -> Any:
        if type(value) is not kind:
            raise CodecError(f"expected {name}, got {type(value).__name__}")
        return value

    return pack, unpack


def _pack_str(value: Any) -> str:
    if type(value) is not str:
        raise _wrong("str", value)
    try:
        value.encode()
    except UnicodeEncodeError as error:
        raise TypeError("expected text that UTF-8 can say, got a lone surrogate") from error
    return value


def _pack_none(value: Any) -> None:
    if value is not None:
        raise _wrong("None", value)


def _unpack_none(value: Any) -> None:
    if value is not None:
        raise CodecError(f"expected None, got {type(value).__name__}")


def _pack_datetime(value: Any) -> int:
    if not isinstance(value, datetime) or value.tzinfo is None:
        raise TypeError("expected a datetime with a timezone")
    return (value - _EPOCH) // timedelta(microseconds=1)


def _unpack_datetime(value: Any) -> datetime:
    try:
        return _EPOCH + timedelta(microseconds=_unpack_int(value))
    except OverflowError as error:
        raise CodecError("a moment outside the calendar") from error


_SCALARS: dict[Any, tuple[Function, Function]] = {
    int: (_pack_int, _unpack_int),
    float: (_pack_float, _exactly(float)[1]),
    bool: _exactly(bool),
    str: (_pack_str, _exactly(str)[1]),
    bytes: _exactly(bytes),
    type(None): (_pack_none, _unpack_none),
    None: (_pack_none, _unpack_none),
    datetime: (_pack_datetime, _unpack_datetime),
}
_PLAIN: Final = (int, bool, str, bytes, type(None), None)
# Tests for values that are packed and unpacked as they are; others may be, too.
_STAYS: Final = {
    int: f"type({{0}}) is int and {INT_MIN} <= {{0}} <= {INT_MAX}",
    float: "type({0}) is float",
    bool: "type({0}) is bool",
    str: "type({0}) is str and {0}.isascii()",
    bytes: "type({0}) is bytes",
    type(None): "{0} is None",
    None: "{0} is None",
}
# The type of a packed value, by which the members of a union are told apart.
_SHAPES: dict[Any, tuple[type, ...]] = {
    int: (int,), float: (float,), bool: (bool,), str: (str,), bytes: (bytes,), type(None): (type(None),), datetime: (int,),
}  # fmt: skip


def _pack_any(value: Any, depth: int = MAX_DEPTH) -> Any:
    if not depth:
        raise TypeError(f"a plain value has at most {MAX_DEPTH} levels")
    if value is None or type(value) in (bool, float, str, bytes):
        return value
    if type(value) is int:
        return _pack_int(value)
    if isinstance(value, (tuple, list)):
        return [_pack_any(item, depth - 1) for item in value]
    if isinstance(value, dict):
        return {_pack_str(name): _pack_any(item, depth - 1) for name, item in value.items()}
    raise _wrong("a plain value", value)


def _unpack_any(value: Any, depth: int = MAX_DEPTH) -> Any:
    if not depth:
        raise CodecError(f"a plain value has at most {MAX_DEPTH} levels")
    if type(value) is dict:
        return {name: _unpack_any(item, depth - 1) for name, item in value.items()}
    return tuple([_unpack_any(item, depth - 1) for item in value]) if type(value) is list else value


def _shape(hint: Any) -> tuple[type, ...]:
    origin = typing.get_origin(hint)
    if hint in _SHAPES:
        return _SHAPES[hint]
    if origin in (typing.Union, types.UnionType):
        return tuple(shape for argument in typing.get_args(hint) for shape in _shape(argument))
    if origin is Literal:
        return tuple({type(argument) for argument in typing.get_args(hint)})
    if origin in (dict, Mapping):
        return (dict,)
    return (list,)


def _python_type(hint: Any) -> type | tuple[type, ...]:
    origin = typing.get_origin(hint)
    if hint is None:
        return type(None)
    if origin is Literal:
        return tuple({type(argument) for argument in typing.get_args(hint)})
    kind = origin or hint
    return list if kind is Sequence else dict if kind is Mapping else kind


def _union(hint: Any, arguments: tuple[Any, ...]) -> ValueCodec:
    members = [(argument, compile_codec(argument)) for argument in arguments]
    by_shape: dict[type, Function] = {}
    for argument, codec in members:
        for shape in _shape(argument):
            if shape in by_shape:
                raise TypeError(f"{hint}: two of its types look alike once stored; use a dataclass with one field each")
            by_shape[shape] = codec.unpack
    packers: list[tuple[Any, Function]] = [(_python_type(argument), codec.pack) for argument, codec in members]
    if float in arguments and int not in arguments:
        packers.append((int, compile_codec(float).pack))  # when packing, an int is accepted as a float
    by_type: dict[type, Function] = {}  # a shortcut for the loop below, for values of exactly one of the types
    for kind, packer in packers:
        if isinstance(kind, type):
            by_type.setdefault(kind, packer)

    def pack(value: Any) -> Any:
        exact = by_type.get(type(value))
        if exact is not None:
            return exact(value)
        for kind, packer in packers:
            if isinstance(value, kind) and not (kind is int and type(value) is bool):
                return packer(value)
        raise _wrong(str(hint), value)

    def unpack(value: Any) -> Any:
        found = by_shape.get(type(value))
        if found is None:
            raise CodecError(f"expected {hint}, got {type(value).__name__}")
        return found(value)

    return _joined(ValueCodec(hint, pack, unpack), [codec for _, codec in members])


def _literal(hint: Any, arguments: tuple[Any, ...]) -> ValueCodec:
    allowed = {(type(argument), argument) for argument in arguments}

    def pack(value: Any) -> Any:
        if (type(value), value) not in allowed:
            raise TypeError(f"expected one of {', '.join(map(repr, arguments))}, got {value!r}")
        return value

    def unpack(value: Any) -> Any:
        if type(value) in (list, dict) or (type(value), value) not in allowed:
            raise CodecError(f"expected one of {', '.join(map(repr, arguments))}")
        return value

    is_plain = all(type(argument) in _PLAIN for argument in arguments)
    return ValueCodec(hint, pack, unpack, is_plain=is_plain, is_exact=is_plain)


def _tuple(hint: Any, arguments: tuple[Any, ...]) -> ValueCodec:
    if len(arguments) == 2 and arguments[1] is Ellipsis:
        return _sequence(hint, arguments[0], tuple)
    codecs = [compile_codec(argument) for argument in arguments if argument != ()]
    packers, unpackers, size = [c.pack for c in codecs], [c.unpack for c in codecs], len(codecs)

    def pack(value: Any) -> Any:
        if type(value) is not tuple or len(value) != size:
            raise _wrong(f"a tuple of {size}", value)
        return list(map(call, packers, value))

    def unpack(value: Any) -> Any:
        if type(value) is not list or len(value) != size:
            raise CodecError(f"expected {size} values")
        # Not by ``map``, which would take a ``StopIteration`` of a plugin's ``__post_init__`` for the end.
        return tuple([unpacker(item) for unpacker, item in zip(unpackers, value, strict=True)])

    return _joined(ValueCodec(hint, pack, unpack), codecs)


def _sequence(hint: Any, argument: Any, result: type) -> ValueCodec:
    codec = compile_codec(argument)
    packer, unpacker = codec.pack, codec.unpack

    def pack(value: Any) -> Any:
        if not isinstance(value, (tuple, list)):
            raise _wrong("a sequence", value)
        return list(map(packer, value))

    def unpack(value: Any) -> Any:
        if type(value) is not list:
            raise CodecError(f"expected a sequence, got {type(value).__name__}")
        return result([unpacker(item) for item in value])

    return ValueCodec(
        hint, pack, unpack,
        is_plain=codec.is_plain, is_mutable=codec.is_mutable or result is list, runs_code=codec.runs_code,
    )  # fmt: skip


def _mapping(hint: Any, arguments: tuple[Any, ...]) -> ValueCodec:
    if arguments[0] is not str:
        raise TypeError(f"{hint}: only str keys can be stored")
    codec = compile_codec(arguments[1])
    packer, unpacker = codec.pack, codec.unpack

    def pack(value: Any) -> Any:
        if not isinstance(value, Mapping):
            raise _wrong("a mapping", value)
        # Sorted, so that equal mappings give equal bytes, in whatever order they were filled.
        return {_pack_str(name): packer(value[name]) for name in sorted(value)}

    def unpack(value: Any) -> Any:
        if type(value) is not dict or any(type(name) is not str for name in value):
            raise CodecError("expected a mapping with str keys")
        return {name: unpacker(item) for name, item in value.items()}

    return ValueCodec(hint, pack, unpack, is_mutable=True)


def _enum(kind: type[enum.Enum]) -> ValueCodec:
    for member in kind:
        if type(member.value) not in _SCALARS or type(member.value) is datetime:
            raise TypeError(f"{member}: its value is no text and no number, and would not be found again")

    def pack(value: Any) -> Any:
        if type(value) is not kind:
            raise _wrong(kind.__name__, value)
        return value.value

    def unpack(value: Any) -> Any:
        try:
            return kind(value)
        except ValueError as error:
            raise CodecError(str(error)) from error

    return ValueCodec(kind, pack, unpack, is_exact=True)


@lru_cache(maxsize=4_096)
def field_codecs(kind: type, arguments: tuple[Any, ...] = ()) -> list[tuple[dataclasses.Field[Any], ValueCodec]]:
    """Each field with its codec; type parameters are replaced by ``arguments``."""
    around = _AROUND.get()
    if kind in around:
        raise TypeError(
            f"{kind.__name__} contains itself, and would have no limit: keep each part as a row of its own, which names the one above it"
        )
    within = _AROUND.set((*around, kind))
    try:
        return _field_codecs(kind, arguments)
    finally:
        _AROUND.reset(within)


def _field_codecs(kind: type, arguments: tuple[Any, ...]) -> list[tuple[dataclasses.Field[Any], ValueCodec]]:
    parameters = dict(zip(getattr(kind, "__parameters__", ()), arguments, strict=False))
    found = []
    taken = parameters_of(kind.__init__)[1:]  # type: ignore[misc]
    if not set(taken) <= {field.name for field in dataclasses.fields(kind)}:
        raise TypeError(
            f"{kind.__name__} takes more than its fields (an InitVar?): it cannot be made again from its bytes"
        )
    for field in dataclasses.fields(kind):
        if not field.init:
            raise TypeError(f"{kind.__name__}.{field.name}: with init=False it cannot be made again from its bytes")
        if not _makes_one_value(field.default_factory):
            raise TypeError(
                f"{kind.__name__}.{field.name}: its default_factory may make another value in each process, and a field that has its "
                "default is not sent: give default=, and set the field where the value is made"
            )
        hint = _substitute(hint_of(kind, field.name), parameters)
        try:
            found.append((field, compile_codec(hint)))
        except TypeError as error:
            raise TypeError(f"{kind.__name__}.{field.name}: {error}") from error
    return found


def _makes_one_value(factory: Any) -> bool:
    """Is the default the same in every process and at any time? A function may draw it, or read a clock."""
    return (
        factory is dataclasses.MISSING
        or factory in (list, dict, tuple, str, bytes, int, float, bool)
        or (isinstance(factory, type) and dataclasses.is_dataclass(factory))
    )


def _substitute(hint: Any, parameters: Mapping[Any, Any]) -> Any:
    if isinstance(hint, TypeVar):
        return parameters.get(hint, hint)
    free = getattr(hint, "__parameters__", ())
    return hint[tuple(parameters.get(p, p) for p in free)] if free and parameters else hint


def _dataclass(kind: type, arguments: tuple[Any, ...]) -> ValueCodec:
    if not kind.__dataclass_params__.frozen:  # type: ignore[attr-defined]
        raise TypeError(f"{kind.__name__} can change after it was stored: make it a frozen dataclass")
    fields = field_codecs(kind, arguments)
    pack = _generate_pack(kind, fields, as_map=False)
    codec = _joined(ValueCodec(kind, pack, _generate_unpack(kind, fields)), [codec for _, codec in fields])
    runs_code = codec.runs_code or hasattr(kind, "__post_init__")
    return dataclasses.replace(
        codec,
        is_plain=False,
        is_exact=codec.is_exact and not runs_code,
        runs_code=runs_code,
        pack_accepted=_generate_pack_accepted(fields),
    )


def _joined(whole: ValueCodec, parts: Sequence[ValueCodec]) -> ValueCodec:
    """``whole`` with the properties that follow from its parts."""
    return dataclasses.replace(
        whole,
        is_plain=all(part.is_plain for part in parts),
        is_exact=all(part.is_exact for part in parts),
        is_mutable=any(part.is_mutable for part in parts),
        runs_code=any(part.runs_code for part in parts),
    )


def _default_of(field: dataclasses.Field[Any]) -> Any:
    factory: Any = field.default_factory
    return factory() if field.default is dataclasses.MISSING else field.default


def _maker(field: dataclasses.Field[Any], codec: ValueCodec) -> Callable[[], Any]:
    """A function that makes the value of a field that was left out: the same as if it had been sent, and a new one each time if it can be
    changed.
    """
    try:
        packed = codec.pack(_default_of(field))
    except TypeError:
        return lambda: _default_of(field)
    if codec.is_mutable:
        return lambda: codec.unpack(packed)
    default = codec.unpack(packed)
    return lambda: default


def _default_source(place: int, field: dataclasses.Field[Any], codec: ValueCodec, scope: Scope) -> str:
    """Source for the value of a field that was left out."""
    make = _maker(field, codec)
    is_always_the_same = field.default is not dataclasses.MISSING and not codec.is_mutable
    scope[f"d{place}"] = make() if is_always_the_same else make
    return f"d{place}" if is_always_the_same else f"d{place}()"


def _has_default(field: dataclasses.Field[Any]) -> bool:
    return field.default is not dataclasses.MISSING or field.default_factory is not dataclasses.MISSING


def _generate_pack(kind: type, fields: list[tuple[dataclasses.Field[Any], ValueCodec]], *, as_map: bool) -> Function:
    """Generate one function that checks and packs all fields: a loop over closures takes three times as long."""

    def write(scope: Scope) -> list[str]:
        scope |= {"kind": kind, "wrong": _wrong, "named": _name_field}
        lines = ["def generated(value):", "    if type(value) is not kind: raise wrong(kind.__name__, value)"]
        if fields:
            lines.append("    try:")
        for place, (field, codec) in enumerate(fields):
            scope[f"p{place}"] = codec.pack
            lines.append(f"        at = {field.name!r}; v{place} = value.{field.name}")
            lines.append(_unless_plain(place, codec, f"v{place} = p{place}(v{place})"))
        if fields:
            lines.append("    except TypeError as error: raise named(kind, at, error) from None")
        return lines + (_map_lines(fields, scope) if as_map else _array_lines(fields, scope))

    return _generate(write)


def _generate_pack_accepted(fields: list[tuple[dataclasses.Field[Any], ValueCodec]]) -> Function:
    def write(scope: Scope) -> list[str]:
        lines = ["def generated(value):"]
        for place, (field, codec) in enumerate(fields):
            scope[f"p{place}"] = codec.pack_accepted or codec.pack
            lines.append(
                f"    v{place} = " + (f"value.{field.name}" if codec.is_plain else f"p{place}(value.{field.name})")
            )
        return lines + _array_lines(fields, scope)

    return _generate(write)


def _generate_unpack(kind: type, fields: list[tuple[dataclasses.Field[Any], ValueCodec]]) -> Function:
    """From an array, whose last fields may be missing."""
    required = max((place for place, (field, _) in enumerate(fields, 1) if not _has_default(field)), default=0)
    is_by_name = any(field.kw_only for field, _ in fields)

    def write(scope: Scope) -> list[str]:
        scope |= {"kind": kind, "CodecError": CodecError}
        lines = [
            "def generated(value):",
            f"    if type(value) is not list or not {required} <= len(value) <= {len(fields)}:",
            "        raise CodecError(f'expected the fields of {kind.__name__}')",
            "    size = len(value)",
        ]
        names = []
        for place, (field, codec) in enumerate(fields):
            scope[f"u{place}"] = codec.unpack
            names.append(f"{field.name}=v{place}" if is_by_name else f"v{place}")
            unpack = _unless_plain(place, codec, f"v{place} = u{place}(v{place})")
            if place < required:
                lines += [f"    v{place} = value[{place}]", unpack[4:]]
            else:
                lines += [f"    if size > {place}:", f"        v{place} = value[{place}]", unpack]
                lines.append(f"    else: v{place} = {_default_source(place, field, codec, scope)}")
        return [*lines, f"    return kind({', '.join(names)})"]

    return _generate(write)


def _unless_plain(place: int, codec: ValueCodec, convert: str) -> str:
    """Source that calls ``convert`` unless ``v<place>`` is of a type that stays as it is. Nearly all values are, and a call would cost as much as
    all else.
    """
    hint = codec.hint
    kinds = typing.get_args(hint) if typing.get_origin(hint) in (typing.Union, types.UnionType) else (hint,)
    if any(kind not in _STAYS for kind in kinds):
        return f"        {convert}"
    return f"        if not ({' or '.join(_STAYS[kind] for kind in kinds).format(f'v{place}')}): {convert}"


def _generate(write: Callable[[Scope], list[str]]) -> Function:
    """The function ``generated`` whose source ``write`` returns, after it has put into the scope what the source uses.

    It is written and compiled at the first call: a process uses a tenth of them. From then on the same function has the compiled code, for
    all who hold it. If two threads call it first, both do the same.
    """

    def compile_now(value: Any) -> Any:
        exec("\n".join(write(scope)), scope)  # the source consists of field names, which are identifiers
        function.__code__ = scope["generated"].__code__
        return function(value)

    scope: Scope = {"compile_now": compile_now}
    function = types.FunctionType(_FIRST_CALL, scope)
    return function


_FIRST_CALL: Final = compile("lambda value: compile_now(value)", "<string>", "eval").co_consts[0]


def _map_lines(fields: list[tuple[dataclasses.Field[Any], ValueCodec]], scope: Scope) -> list[str]:
    """Source that packs the values ``v0``... by name, without those that equal their default."""
    tests = [_is_default(place, field, codec, scope) for place, (field, codec) in enumerate(fields)]
    always = ", ".join(f"{field.name!r}: v{at}" for at, (field, _) in enumerate(fields) if tests[at] is None)
    lines = [f"    packed = {{{always}}}"]
    for place, (field, _) in enumerate(fields):
        if tests[place] is not None:
            lines.append(f"    if not ({tests[place]}): packed[{field.name!r}] = v{place}")
    return [*lines, "    return packed"]


def _array_lines(fields: list[tuple[dataclasses.Field[Any], ValueCodec]], scope: Scope) -> list[str]:
    """Source that packs the values ``v0``... in order, up to the last one that differs from its default."""
    lines: list[str] = []
    for end in range(len(fields), 0, -1):
        everything = f"    return [{', '.join(f'v{place}' for place in range(end))}]"
        test = _is_default(end - 1, *fields[end - 1], scope)
        if test is None:
            return [*lines, everything]
        lines.append(f"    if not ({test}): {everything.strip()}")
    return [*lines, "    return []"]


def _is_default(place: int, field: dataclasses.Field[Any], codec: ValueCodec, scope: Scope) -> str | None:
    """Source that tests whether ``v<place>`` is what ``unpack`` uses for a missing field. None: the field must always
    be sent.

    It must have the same type, too: 1 == True == 1.0, and 0.0 == -0.0.
    """
    if not _has_default(field):
        return None
    try:
        default = codec.pack(_default_of(field))
    except TypeError:
        return None  # a default that cannot be sent means "must be given"
    value = f"v{place}"
    if default is None or type(default) is bool:
        return f"{value} is {default}"
    if default in ([], {}):
        return f"not {value} and type({value}) in ({'dict,' if default == {} else 'list, tuple'})"
    scope["packb"] = msgpack.packb
    if type(default) is float:
        return f"type({value}) is float and {value} == {default!r} and str({value}) == {str(default)!r}"
    if type(default) in (int, str, bytes):
        scope[f"d{place}"], scope[f"t{place}"] = default, type(default)
        return f"{value} == d{place} and type({value}) is t{place}"
    scope[f"d{place}"] = msgpack.packb(default)
    return f"packb({value}) == d{place}"


def _name_field(kind: type, field: str, error: TypeError) -> TypeError:
    return TypeError(f"{kind.__name__}.{field}: {error}")


def optional_fields(kind: Any) -> list[str]:
    """The fields of a message that are left out if they equal their default."""
    return [field.name for field in dataclasses.fields(kind) if _has_default(field)]


@lru_cache(maxsize=4_096)
def message_codec(kind: Any) -> ValueCodec:
    """The codec of a message, as a map by field name: fields may be added anywhere, with defaults."""
    parameters = getattr(kind, "__dataclass_params__", None)
    if parameters is None or not parameters.frozen:
        raise TypeError(f"{kind.__name__} must be a frozen dataclass")
    fields = field_codecs(kind)

    def write(scope: Scope) -> list[str]:
        scope |= {"kind": kind, "CodecError": CodecError}
        lines = [
            "def generated(value):",
            "    if type(value) is not dict: raise CodecError('expected a map of fields')",
            "    try:",
            "        left = len(value)",
        ]
        names = []
        is_by_name = any(field.kw_only for field, _ in fields)
        for place, (field, codec) in enumerate(fields):
            scope[f"u{place}"] = codec.unpack
            names.append(f"{field.name}=v{place}" if is_by_name else f"v{place}")
            unpack = _unless_plain(place, codec, f"v{place} = u{place}(v{place})")
            if not _has_default(field):
                lines += [f"        v{place} = value[{field.name!r}]; left -= 1", unpack]
            else:
                lines.append(f"        if {field.name!r} in value:")
                lines += [f"            v{place} = value[{field.name!r}]; left -= 1", f"    {unpack}"]
                lines.append(f"        else: v{place} = {_default_source(place, field, codec, scope)}")
        return [
            *lines,
            "    except KeyError as error: raise CodecError(f'{kind.__name__} lacks its field {error}') from None",
            "    if left: raise CodecError(f'{kind.__name__} has unknown fields')",
            f"    return kind({', '.join(names)})",
        ]

    return ValueCodec(kind, _generate_pack(kind, fields, as_map=True), _generate(write))
