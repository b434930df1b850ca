"""Converts values to and from JSON, and describes them in JSON Schema. One ``Schema`` defines all of this.

| type                         | in JSON                                                                             |
|------------------------------|-------------------------------------------------------------------------------------|
| int                          | a decimal string, because JavaScript rounds above 2**53; requests may use a number  |
| ``Int32``                    | a number                                                                            |
| bytes in a field ``x``       | ``x`` has the text (null unless it is UTF-8), and ``x_base64`` the bytes            |
| other bytes                  | base64                                                                              |
| datetime, date, time         | ISO 8601                                                                            |
| timedelta                    | seconds                                                                             |
| Decimal, UUID                | a string                                                                            |
| enum, ``Literal``            | the value                                                                           |
| mapping                      | an object, or pairs of key and value if the keys are not strings                    |
| ``Optional[X]``              | the same as X, or null                                                              |
| any other union              | ``{"type": name, "value": ...}``                                                    |

Reading is strict: an unknown field is refused, because a misspelled condition must not become an unconditional write.
"""

from __future__ import annotations

import base64
import dataclasses
import math
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from enum import Enum, Flag
from typing import Annotated, Any, Final, TypeAlias, get_args, get_type_hints

from tauraft.errors import InvalidArgument, TauraftError
from tauraft.fsm import FrozenMap, schema as schemas
from tauraft.fsm.codecs.unions import member_finder, stored_value
from tauraft.fsm.packing import INT_MAX, INT_MIN
from tauraft.fsm.schema import NONE, Schema

Json: TypeAlias = Any
Int32: TypeAlias = Annotated[int, "int32"]  # the type of a field that is small enough to be a JSON number

_DIGITS: Final = re.compile(r"-?[0-9]{1,20}")
_SAFE: Final = (1 << 53) - 1  # the largest integer that JavaScript represents exactly
_NOT_FINITE: Final = {"nan": "NaN", "inf": "Infinity", "-inf": "-Infinity"}


@dataclass(frozen=True, slots=True)
class Form:
    """The JSON form of one type.

    ``read(json, where)`` returns the value, or raises ``InvalidArgument`` that names the field ``where``.
    ``write(value)`` returns its JSON. ``accepted`` is the JSON Schema for requests, and ``written`` the one for
    responses.
    """

    read: Callable[[Json, str], Any]
    write: Callable[[Any], Json]
    accepted: dict[str, Any]
    written: dict[str, Any]


@dataclass(frozen=True, slots=True)
class Member:
    """Describes one field of a dataclass, or one parameter of a route.

    If a request omits an optional field, the field gets the default that the dataclass declares. ``own_form``
    replaces the form that follows from ``schema``.
    """

    name: str
    schema: Schema
    is_required: bool = True
    is_int32: bool = False
    own_form: Form | None = None

    @property
    def is_bytes(self) -> bool:
        inner = self.schema.optional if isinstance(self.schema, schemas.Union) else self.schema
        return isinstance(inner, schemas.Scalar) and inner.name == "bytes"

    @property
    def form(self) -> Form:
        if self.own_form is not None:
            return self.own_form
        if self.is_int32:
            return _optional(_INT32) if isinstance(self.schema, schemas.Union) else _INT32
        return form_of(self.schema)


def is_int32(hint: Any) -> bool:
    """Return whether an annotation is ``Int32`` or ``Int32 | None``."""
    return hint == Int32 or set(get_args(hint)) == {Int32, type(None)}


def members_of(record: schemas.Record) -> list[Member]:
    hints: dict[str, Any] = {}
    with suppress(NameError):  # an annotation may name a type that is imported only under TYPE_CHECKING
        hints = get_type_hints(record.cls, include_extras=True)
    return [Member(one.name, one.schema, not one.has_default, is_int32(hints.get(one.name))) for one in record.fields]


def form_of(schema: Schema) -> Form:
    """Return the JSON form of a type."""
    match schema:
        case schemas.Scalar():
            return _scalar(schema)
        case schemas.Record():
            return _record(schema)
        case schemas.Union():
            return _union(schema) if schema.optional is None else _optional(form_of(schema.optional))
        case schemas.OneOf():
            return _choice(schema.values)
        case schemas.Enumeration() if issubclass(schema.cls, Flag):
            return _converted(_INT, schema.cls, stored_value)
        case schemas.Enumeration():
            return _choice(list(schema.cls))
        case schemas.Repeated():
            return _array(form_of(schema.item), {"list": list, "frozenset": frozenset}.get(schema.spelling, tuple))
        case schemas.FixedTuple():
            return _tuple([form_of(part) for part in schema.parts])
        case schemas.Map():
            return _mapping(schema)
        case schemas.Custom():
            return _converted(form_of(schema.stored), schema.decode, schema.encode)
    return Form(_read_untyped, write_untyped, {}, {})


def invalid(where: str, problem: str) -> InvalidArgument:
    return InvalidArgument(f"{where or 'the body'} {problem}; the request was not run", option=where)


def _expected(what: str, found: Json, where: str) -> InvalidArgument:
    kinds = {dict: "an object", list: "an array", type(None): "null", bool: str(found is True).lower()}
    return invalid(where, f"must be {what}, got {kinds.get(type(found)) or ascii(found)[:60]}")


def construct(where: str, make: Callable[..., Any], /, *arguments: Any, **named: Any) -> Any:
    """Construct a value from the client's input, and report any validation error as a bad request."""
    try:
        return make(*arguments, **named)
    except TauraftError:
        raise
    except (ArithmeticError, AssertionError, LookupError, TypeError, ValueError) as error:
        raise invalid(where, f"is not valid: {error!s:.200}") from error


# ---- objects ----


def object_form(members: Sequence[Member]) -> Form:
    """Return a ``Form`` (a JSON reader and writer) for objects that have the fields ``members``.

    The reader returns a dict of the fields that are present in the JSON. The writer takes the values from the
    attributes of a Python object.
    """
    plain = [(one.name, one.form, one.is_required) for one in members if not one.is_bytes]
    binary = [one for one in members if one.is_bytes]
    accepted = {name: form.accepted for name, form, _ in plain}
    written = {name: form.written for name, form, _ in plain}
    for one in binary:
        encoded = f"{one.name}_base64"
        if any(other.name == encoded for other in members):
            raise TypeError(f"the field {encoded} collides with the JSON form of the field {one.name}; rename one")
        text = {"type": ["string", "null"]}
        accepted[one.name] = text | {"description": f"Text, stored as UTF-8. For other bytes, pass {encoded} instead."}
        accepted[encoded] = _optional(_BYTES).accepted
        written[one.name] = text | {"description": "The text, or null if the bytes are not UTF-8."}
        written[encoded] = one.form.written

    def read(found: Json, where: str) -> dict[str, Any]:
        if type(found) is not dict:
            raise _expected("an object", found, where)
        prefix = where and f"{where}."
        for name in found:
            if name not in accepted:
                known = f"the fields are {', '.join(accepted)}" if accepted else "no fields are expected"
                raise invalid(prefix + ascii(name)[1:-1][:60], f"is not a known field; {known}")
        values = {}
        for name, form, is_required in plain:
            if name in found:
                values[name] = form.read(found[name], prefix + name)
            elif is_required:
                raise invalid(prefix + name, "is required")
        for one in binary:
            values.update(_read_bytes_field(one, found, prefix))
        return values

    def write(value: Any) -> Json:
        fields = {name: form.write(getattr(value, name)) for name, form, _ in plain}
        for one in binary:
            fields.update(_bytes_fields(one.name, getattr(value, one.name)))
        return fields

    required = [name for name, _, is_required in plain if is_required]
    return Form(
        read,
        write,
        {"type": "object", "properties": accepted, "required": required, "additionalProperties": False},
        {"type": "object", "properties": written, "required": list(written)},
    )


def _read_bytes_field(member: Member, found: dict[str, Json], prefix: str) -> dict[str, bytes | None]:
    """Read a bytes field from a JSON object. A field named ``value`` may arrive as ``value`` or ``value_base64``.

    The object may have both keys if they hold the same bytes, so that a response can be sent back as it is.
    """
    name, where = member.name, prefix + member.name
    text, encoded = found.get(name), found.get(f"{name}_base64")
    data = None if text is None else _read_str(text, where).encode()
    if encoded is not None:
        decoded = _read_bytes(encoded, f"{where}_base64")
        if data is not None and data != decoded:
            raise invalid(where, f"differs from {name}_base64; pass only one of them")
        data = decoded
    is_present = name in found or f"{name}_base64" in found
    if data is not None or (is_present and isinstance(member.schema, schemas.Union)):
        return {name: data}
    if member.is_required:
        raise invalid(where, f"or {name}_base64 is required")
    return {}


def _bytes_fields(name: str, data: bytes | None) -> dict[str, str | None]:
    try:
        text = None if data is None else data.decode()
    except UnicodeDecodeError:
        text = None
    return {name: text, f"{name}_base64": None if data is None else _write_bytes(data)}


def _record(schema: schemas.Record) -> Form:
    fields = object_form(members_of(schema))
    title = {"title": schema.cls.__name__}
    return Form(
        lambda found, where: construct(where, schema.cls, **fields.read(found, where)),
        fields.write,
        fields.accepted,
        title | fields.written,
    )


# ---- containers and unions ----


def _optional(form: Form) -> Form:
    return Form(
        lambda found, where: None if found is None else form.read(found, where),
        lambda value: None if value is None else form.write(value),
        {"anyOf": [form.accepted, {"type": "null"}]},
        {"anyOf": [form.written, {"type": "null"}]},
    )


def _union(schema: schemas.Union) -> Form:
    """Return the JSON form of a union, which names the chosen type explicitly.

    The JSON value alone would be ambiguous. This API writes integers as decimal strings, so in an ``int | str``,
    ``"5"`` could be either type.
    """
    names = [getattr(getattr(part, "cls", None), "__name__", None) or type(part).__name__ for part in schema.parts]
    names = [name if names.count(name) == 1 else f"{name}{place}" for place, name in enumerate(names, 1)]
    forms = {name: form_of(part) for name, part in zip(names, schema.parts, strict=True) if part is not NONE}
    name_of = member_finder(schema, names)

    def read(found: Json, where: str) -> Any:
        if type(found) is not dict or found.keys() != {"type", "value"} or found["type"] not in list(forms):
            raise _expected(f'an object with a "value" and a "type" ({", ".join(forms)})', found, where)
        return forms[found["type"]].read(found["value"], f"{where}.value")

    def write(value: Any) -> Json:
        name = name_of(value)
        return {"type": name, "value": forms[name].write(value)}

    def case(name: str, value: dict[str, Any]) -> dict[str, Any]:
        return {
            "type": "object",
            "properties": {"type": {"const": name}, "value": value},
            "required": ["type", "value"],
        }

    whole = Form(
        read,
        write,
        {"anyOf": [case(name, form.accepted) for name, form in forms.items()]},
        {"anyOf": [case(name, form.written) for name, form in forms.items()]},
    )
    return _optional(whole) if NONE in schema.parts else whole


def _choice(values: Sequence[Any]) -> Form:
    def write(value: Any) -> Json:
        return write_untyped(stored_value(value))

    listed = [write(value) for value in values]

    def read(found: Json, where: str) -> Any:
        for json, value in zip(listed, values, strict=True):
            if type(json) is type(found) and json == found:
                return value
        raise _expected(f"one of {', '.join(map(repr, listed))}", found, where)

    return Form(read, write, {"enum": listed}, {"enum": listed})


def _array(item: Form, make: Callable[[Any], Any]) -> Form:
    def read(found: Json, where: str) -> Any:
        if type(found) is not list:
            raise _expected("an array", found, where)
        return make([item.read(one, f"{where}[{place}]") for place, one in enumerate(found)])

    def write(value: Any) -> Json:
        items = [item.write(one) for one in value]
        return sorted(items, key=repr) if make is frozenset else items

    return Form(read, write, {"type": "array", "items": item.accepted}, {"type": "array", "items": item.written})


def _tuple(parts: Sequence[Form]) -> Form:
    def read(found: Json, where: str) -> Any:
        if type(found) is not list or len(found) != len(parts):
            raise _expected(f"an array of {len(parts)} items", found, where)
        return tuple([part.read(found[place], f"{where}[{place}]") for place, part in enumerate(parts)])

    def described(items: list[dict[str, Any]]) -> dict[str, Any]:
        sizes = {"type": "array", "minItems": len(items), "maxItems": len(items)}
        return sizes | {"prefixItems": items} if items else sizes

    return Form(
        read,
        lambda value: [part.write(one) for part, one in zip(parts, value, strict=True)],
        described([part.accepted for part in parts]),
        described([part.written for part in parts]),
    )


def _mapping(schema: schemas.Map) -> Form:
    item = form_of(schema.value)
    make: Any = dict if schema.spelling == "dict" else FrozenMap
    if not schema.has_str_keys:
        pairs = _array(_tuple([form_of(schema.key), item]), dict)
        return _converted(pairs, make, lambda value: value.items())

    def read(found: Json, where: str) -> Any:
        if type(found) is not dict:
            raise _expected("an object", found, where)
        return make({_read_str(key, where): item.read(one, f"{where}[{key!a:.60}]") for key, one in found.items()})

    return Form(
        read,
        lambda value: {key: item.write(one) for key, one in value.items()},
        {"type": "object", "additionalProperties": item.accepted},
        {"type": "object", "additionalProperties": item.written},
    )


def _converted(form: Form, decode: Callable[[Any], Any], encode: Callable[[Any], Any], **described: Any) -> Form:
    return Form(
        lambda found, where: construct(where, decode, form.read(found, where)),
        lambda value: form.write(encode(value)),
        form.accepted | described,
        form.written | described,
    )


# ---- scalars ----


def _scalar(schema: schemas.Scalar) -> Form:
    if schema.name == "Decimal":
        return _converted(_STR, lambda text: _finite_decimal(schema.cls(text)), str, format="decimal")
    if schema.name == "UUID":
        return _converted(_STR, schema.cls, str, format="uuid")
    return _SCALARS[schema.name]


def _finite_decimal(number: Any) -> Any:
    if not number.is_finite():
        raise ValueError("the number must be finite")
    return number


def _read_int(found: Json, where: str) -> int:
    if (
        (type(found) is str and _DIGITS.fullmatch(found))
        or type(found) is int
        or (type(found) is float and found.is_integer() and abs(found) <= _SAFE)
    ):
        number = int(found)
    else:
        raise _expected("an integer, or a string of its digits", found, where)
    if not INT_MIN <= number <= INT_MAX:
        raise invalid(where, "must fit into 64 bits")
    return number


def _read_int32(found: Json, where: str) -> int:
    number = _read_int(found, where)
    if not -(1 << 31) <= number < 1 << 31:
        raise invalid(where, "must fit into 32 bits")
    return number


def _read_float(found: Json, where: str) -> float:
    if type(found) not in (int, float) or not -1e308 <= found <= 1e308:
        raise _expected("a finite number", found, where)
    return float(found)


def _write_float(value: float) -> Json:
    return value if math.isfinite(value) else _NOT_FINITE[repr(value)]


def _read_str(found: Json, where: str) -> str:
    if type(found) is not str:
        raise _expected("a string", found, where)
    if not found.isascii():
        try:
            found.encode()
        except UnicodeEncodeError:
            raise invalid(where, "has a lone surrogate, which UTF-8 cannot encode") from None
    return found


def _read_bytes(found: Json, where: str) -> bytes:
    try:
        return base64.b64decode(_read_str(found, where), validate=True)
    except ValueError:
        raise _expected("base64 with padding", found, where) from None


def _write_bytes(data: bytes) -> str:
    return base64.b64encode(data).decode()


def _exactly(kind: type, name: str, what: str) -> Form:
    def read(found: Json, where: str) -> Any:
        if type(found) is not kind:
            raise _expected(what, found, where)
        return found

    return Form(read, lambda value: value, {"type": name}, {"type": name})


def _moment(text: str) -> datetime:
    found = datetime.fromisoformat(text)
    if found.tzinfo is None:
        raise ValueError("a time zone is needed, as in 2030-01-01T12:00:00Z")
    return found.astimezone(UTC)


def _read_revision_or_time(found: Json, where: str) -> int | datetime:
    if type(found) is str and not _DIGITS.fullmatch(found):
        with suppress(ValueError, OverflowError):
            return _moment(found)
    elif type(found) in (str, int, float) and (revision := _read_int(found, where)) >= 0:
        return revision
    raise _expected("a revision, or a time with a UTC offset such as 2030-01-01T12:00:00Z", found, where)


def _time_of_day(text: str) -> time:
    found = time.fromisoformat(text)
    if found.tzinfo is not None:
        raise ValueError("a time of day must not have a time zone")
    return found


def _read_untyped(found: Json, where: str) -> Any:
    if type(found) is dict:
        return {_read_str(key, where): _read_untyped(one, where) for key, one in found.items()}
    if type(found) is list:
        return tuple([_read_untyped(one, where) for one in found])
    read = {str: _read_str, int: _read_int, float: _read_float}.get(type(found))
    return found if read is None else read(found, where)


def write_untyped(value: Any, *, ints_as_text: bool = False) -> Json:
    """Convert a value to JSON without a type annotation to go by.

    An integer becomes a string if JavaScript would round it, or if ``ints_as_text`` is set.
    """
    if isinstance(value, Enum):
        value = value.value
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        value = {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    if isinstance(value, Mapping):
        fields: dict[str, Json] = {}
        for name, one in value.items():
            if isinstance(one, bytes):
                fields.update(_bytes_fields(str(name), one))
            else:
                fields[str(name)] = write_untyped(one, ints_as_text=ints_as_text)
        return fields
    if isinstance(value, (tuple, list, set, frozenset)):
        return [write_untyped(one, ints_as_text=ints_as_text) for one in value]
    if (
        value is None
        or isinstance(value, bool)
        or (isinstance(value, int) and abs(value) <= _SAFE and not ints_as_text)
    ):
        return value
    if isinstance(value, float):
        return _write_float(value)
    if isinstance(value, (date, time)):
        return value.isoformat()
    return _write_bytes(value) if isinstance(value, bytes) else str(value)


_DECIMAL_STRING: Final = {"type": "string", "pattern": f"^{_DIGITS.pattern}$"}
_BASE64: Final = {"type": "string", "contentEncoding": "base64"}
_SMALL: Final = {"type": "integer", "format": "int32"}
_INT: Final = Form(_read_int, str, {"anyOf": [_DECIMAL_STRING, {"type": "integer"}]}, _DECIMAL_STRING)
_INT32: Final = Form(_read_int32, int, _SMALL, _SMALL)
_FLOAT: Final = Form(_read_float, _write_float, {"type": "number"}, {"type": "number"})
_STR: Final = Form(_read_str, str, {"type": "string"}, {"type": "string"})
_BYTES: Final = Form(_read_bytes, _write_bytes, _BASE64, _BASE64)
_SCALARS: Final[dict[str, Form]] = {
    "None": _exactly(type(None), "null", "null"),
    "bool": _exactly(bool, "boolean", "true or false"),
    "int": _INT,
    "float": _FLOAT,
    "str": _STR,
    "bytes": _BYTES,
    "datetime": _converted(_STR, _moment, datetime.isoformat, format="date-time"),
    "date": _converted(_STR, date.fromisoformat, date.isoformat, format="date"),
    "time": _converted(_STR, _time_of_day, time.isoformat, description="A time of day, such as 13:30:00."),
    "timedelta": _converted(
        _FLOAT, lambda seconds: timedelta(seconds=seconds), timedelta.total_seconds, description="Seconds."
    ),
}
# No time consists only of digits, so this union needs no "type".
REVISION_OR_TIME: Final = _optional(
    Form(
        _read_revision_or_time,
        lambda value: write_untyped(value, ints_as_text=True),
        {"anyOf": [*_INT.accepted["anyOf"], _SCALARS["datetime"].accepted]},
        {"anyOf": [_INT.written, _SCALARS["datetime"].written]},
    )
)
