"""Converts each scalar type to the value that msgpack stores for it, and back.

| type      | stored as                              |
|-----------|----------------------------------------|
| datetime  | microseconds since 1970, in UTC        |
| date      | its ordinal, in which 0001-01-01 is 1  |
| time      | microseconds since midnight            |
| timedelta | [days, microseconds]                   |
| Decimal   | its text, so that 1.50 stays 1.50      |
| UUID      | its 16 bytes                           |

Do not simply reword a ``CodecError`` here. Its text can become part of a command's stored answer, which must be
identical in a replay of an old log. See ``tauraft.fsm.wording``.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, time, timedelta
from typing import Any, Final, TypeAlias

from tauraft.fsm.codecs.dates import date, datetime
from tauraft.fsm.packing import INT_MAX, INT_MIN, CodecError
from tauraft.fsm.schema import Scalar
from tauraft.fsm.wording import worded
from tauraft.limits import MAX_DEPTH

Function: TypeAlias = Callable[[Any], Any]

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND: Final = timedelta(microseconds=1)
_DAY_US: Final = 86_400_000_000


def scalar_functions(schema: Scalar) -> tuple[Function, Function]:
    """Return the functions that pack and unpack this scalar."""
    if schema.name == "Decimal":
        return _decimal(schema.cls)
    return _uuid(schema.cls) if schema.name == "UUID" else _SCALARS[schema.name]


def wrong_type(expected: str, value: Any) -> TypeError:
    return TypeError(f"expected {expected}, got {type(value).__name__}")


def _pack_int(value: Any) -> int:
    if type(value) is not int:
        raise wrong_type("int", value)
    if not INT_MIN <= value <= INT_MAX:
        raise TypeError(f"{value} does not fit 64 bits; store larger numbers as a Decimal")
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
    raise wrong_type("float", value)


def _exactly(kind: type) -> tuple[Function, Function]:
    name = kind.__name__

    def pack(value: Any) -> Any:
        if type(value) is not kind:
            raise wrong_type(name, value)
        return value

    def unpack(value: Any) -> Any:
        if type(value) is not kind:
            raise CodecError(f"expected {name}, got {type(value).__name__}")
        return value

    return pack, unpack


def pack_str(value: Any) -> str:
    if type(value) is not str:
        raise wrong_type("str", value)
    try:
        value.encode()
    except UnicodeEncodeError as error:
        raise TypeError("expected text that can be encoded as UTF-8, got a lone surrogate") from error
    return value


def _pack_none(value: Any) -> None:
    if value is not None:
        raise wrong_type("None", value)


def _unpack_none(value: Any) -> None:
    if value is not None:
        raise CodecError(f"expected None, got {type(value).__name__}")


def _pack_datetime(value: Any) -> int:
    if not isinstance(value, datetime) or value.tzinfo is None:
        raise TypeError("expected a datetime with a timezone")
    return (value - _EPOCH) // _MICROSECOND


def _unpack_datetime(value: Any) -> datetime:
    try:
        return _EPOCH + timedelta(microseconds=_unpack_int(value))
    except OverflowError as error:
        raise CodecError(worded(t"expected a datetime in the years 1 to 9999")) from error


def _pack_date(value: Any) -> int:
    if not isinstance(value, date) or isinstance(value, datetime):
        raise wrong_type("date", value)
    return value.toordinal()


def _unpack_date(value: Any) -> date:
    if type(value) is not int or not 1 <= value <= date.max.toordinal():
        raise CodecError(f"expected a date encoded as an int by date.toordinal(), got {value!r:.50}")
    return date.fromordinal(value)


def _pack_time(value: Any) -> int:
    if not isinstance(value, time):
        raise wrong_type("time", value)
    if value.tzinfo is not None:
        raise TypeError("expected a time without a timezone; store the name of the zone in a field of its own")
    return ((value.hour * 60 + value.minute) * 60 + value.second) * 1_000_000 + value.microsecond


def _unpack_time(value: Any) -> time:
    if type(value) is not int or not 0 <= value < _DAY_US:
        raise CodecError("expected a time of day in microseconds")
    return (_EPOCH + value * _MICROSECOND).time()


def _pack_timedelta(value: Any) -> list[int]:
    if not isinstance(value, timedelta):
        raise wrong_type("timedelta", value)
    return [value.days, value.seconds * 1_000_000 + value.microseconds]


def _unpack_timedelta(value: Any) -> timedelta:
    if type(value) is not list or len(value) != 2:
        raise CodecError("expected a timedelta as days and microseconds")
    try:
        return timedelta(days=_unpack_int(value[0]), microseconds=_unpack_int(value[1]))
    except OverflowError as error:
        raise CodecError("a timedelta is out of range") from error


def _decimal(kind: Any) -> tuple[Function, Function]:
    def pack(value: Any) -> str:
        if type(value) is not kind:
            raise wrong_type("Decimal", value)
        if not value.is_finite():
            raise TypeError(f"expected a finite Decimal, got {value}")
        # Use upper case, because otherwise the thread's decimal context would decide between "e" and "E".
        return str(value).upper()

    def unpack(value: Any) -> Any:
        try:
            found = kind(value) if type(value) is str else None
        except ArithmeticError:
            found = None
        if found is None or not found.is_finite():
            raise CodecError("expected the text of a finite Decimal")
        return found

    return pack, unpack


def _uuid(kind: Any) -> tuple[Function, Function]:
    def pack(value: Any) -> Any:
        if not isinstance(value, kind):
            raise wrong_type("UUID", value)
        return value.bytes

    def unpack(value: Any) -> Any:
        if type(value) is not bytes or len(value) != 16:
            raise CodecError("expected the 16 bytes of a UUID")
        return kind(bytes=value)

    return pack, unpack


_SCALARS: Final[dict[str, tuple[Function, Function]]] = {
    "None": (_pack_none, _unpack_none),
    "bool": _exactly(bool),
    "int": (_pack_int, _unpack_int),
    "float": (_pack_float, _exactly(float)[1]),
    "str": (pack_str, _exactly(str)[1]),
    "bytes": _exactly(bytes),
    "datetime": (_pack_datetime, _unpack_datetime),
    "date": (_pack_date, _unpack_date),
    "time": (_pack_time, _unpack_time),
    "timedelta": (_pack_timedelta, _unpack_timedelta),
}


def pack_any(value: Any, depth: int = MAX_DEPTH) -> Any:
    if not depth:
        raise TypeError(worded(t"a value of type Any must not be nested more than {MAX_DEPTH} levels deep"))
    if value is None or type(value) in (bool, float, str, bytes):
        return value
    if type(value) is int:
        return _pack_int(value)
    if isinstance(value, (tuple, list)):
        return [pack_any(item, depth - 1) for item in value]
    if isinstance(value, dict):
        return {pack_str(name): pack_any(item, depth - 1) for name, item in value.items()}
    raise wrong_type("a plain value", value)


def unpack_any(value: Any, depth: int = MAX_DEPTH) -> Any:
    if not depth:
        raise CodecError(worded(t"a value of type Any must not be nested more than {MAX_DEPTH} levels deep"))
    if type(value) is dict:
        return {name: unpack_any(item, depth - 1) for name, item in value.items()}
    return tuple([unpack_any(item, depth - 1) for item in value]) if type(value) is list else value
