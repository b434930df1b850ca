"""Resolves annotations into schemas, and refuses the types that cannot be stored or sent.

This is the only module that interprets a plugin's type hints. Each error names the field and says what to use instead.
"""

from __future__ import annotations

import dataclasses
import sys
import types
import typing
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from contextvars import ContextVar
from datetime import time, timedelta
from enum import Enum
from functools import lru_cache
from typing import Annotated, Any, Final, Literal, TypeVar

from tauraft.fsm.checks import Checked
from tauraft.fsm.codecs.dates import date, datetime, unpatched
from tauraft.fsm.codecs.registrations import add_registration, note_module, registration_for, registrations_in
from tauraft.fsm.codecs.unions import stored_value, union_of
from tauraft.fsm.declarations.hints import hint_of, is_alias, is_generated, parameters_of
from tauraft.fsm.frozen import FrozenMap
from tauraft.fsm.schema import (
    HAS_CUSTOM,
    HAS_MAPPING,
    MAY_ALTER,
    MUTABLE,
    NONE,
    RUNS_CODE,
    SINCE_LEVEL_3,
    Custom,
    Enumeration,
    Field,
    FixedTuple,
    Map,
    OneOf,
    Record,
    Repeated,
    Scalar,
    Schema,
    Untyped,
    walk,
)

# The limit on how deeply dataclasses and aliases may nest. Without it, a generic class that contains ever larger forms
# of itself would be resolved forever.
_MAX_NESTING: Final = 50
_PRIMITIVES: Final = (type(None), bool, int, float, str, bytes)
_KNOWN: Final[dict[Any, Schema]] = {
    None: NONE,
    type(None): NONE,
    Any: Untyped(),
    bool: Scalar("bool", bool),
    int: Scalar("int", int),
    float: Scalar("float", float),
    str: Scalar("str", str),
    bytes: Scalar("bytes", bytes),
    datetime: Scalar("datetime", datetime),
    date: Scalar("date", date, SINCE_LEVEL_3),
    time: Scalar("time", time, SINCE_LEVEL_3),
    timedelta: Scalar("timedelta", timedelta, SINCE_LEVEL_3),
}
# The plugin whose registered types the current resolution uses, or "" for the first registration of each class.
_PLUGIN: Final[ContextVar[str]] = ContextVar("tauraft_resolving_plugin", default="")
# The dataclasses and aliases that are being resolved, outermost first.
_ENCLOSING: Final[ContextVar[tuple[Any, ...]]] = ContextVar("tauraft_enclosing_types", default=())


def register_type[T](
    cls: type[T], *, name: str, stored_as: Any, encode: Callable[[T], Any], decode: Callable[[Any], T]
) -> None:
    """Allow ``cls`` in messages, answers and rows, by converting it to and from a type that tauraft supports.

    Call this in the module that defines your messages, before any class uses ``cls``. Instances must be immutable to be
    stored in a table; a class that is not hashable is taken to be mutable. A registered class cannot be a table's key.

    ``name`` is the type's permanent name in the cluster, such as ``"acme.Address"``. ``stored_as`` is the annotation of
    the stored form, which also determines the SQL type. ``encode`` converts an instance to that form and ``decode``
    converts it back. Both must be deterministic. A value is refused with ``TypeError`` unless ``decode(encode(value))``
    equals it.

    Several plugins may register the same class. Each uses the registration from one of its own modules, or else the
    one whose ``name`` begins like the plugin's name, or else the one from its package.
    """
    if not isinstance(cls, type):
        raise TypeError(f"register_type expects a class, got {cls!r}")
    if type(name) is not str or "." not in name:
        raise TypeError(f"name must have the form 'owner.Type', like 'acme.Address'; got {name!r}")
    if not callable(encode) or not callable(decode):
        raise TypeError(f"encode and decode must be functions, got {encode!r} and {decode!r}")
    try:
        is_supported = not isinstance(schema_of(cls), Custom)
    except TypeError:
        is_supported = False
    if is_supported:
        raise TypeError(
            f"{cls.__name__} cannot be registered, because it is supported without registration; remove the call of "
            "register_type()"
        )
    caller = sys._getframe(1).f_globals
    module = caller.get("__name__", "")
    note_module(name, module)  # ``stored_as`` may itself contain a class that several plugins have registered
    stored = _part(stored_as, f"stored_as of {cls.__name__}", name)
    if add_registration(Custom(cls, name, stored, encode, decode), module, is_interactive="__file__" not in caller):
        _resolve_once.cache_clear()


def schema_of(hint: Any, plugin: str = "") -> Schema:
    """Return the schema of a type hint. Raises ``TypeError`` if the type is not supported.

    ``plugin`` is the name of the state machine that uses the type. It selects among several registrations of one class.
    """
    plugin = plugin or _PLUGIN.get()
    # Plugins share one schema, and so one codec, unless they have different registrations.
    shared = _resolve_for(hint, "")
    if not plugin or not shared.traits & HAS_CUSTOM:
        return shared
    if any(registration_for(cls, plugin) is not used for cls, used in registrations_in(shared).items()):
        return _resolve_for(hint, plugin)
    return shared


def _resolve_for(hint: Any, plugin: str) -> Schema:
    try:
        hash(hint)
    except TypeError:
        return _resolve_as(hint, plugin)
    return _resolve_once(hint, plugin)


def _resolve_as(hint: Any, plugin: str) -> Schema:
    token = _PLUGIN.set(plugin)
    try:
        return _resolve(hint)
    finally:
        _PLUGIN.reset(token)


def _resolve(hint: Any) -> Schema:
    origin, arguments = typing.get_origin(hint), typing.get_args(hint)
    if origin is None and (hint is None or hint is Any or isinstance(hint, type)):
        known = _KNOWN.get(unpatched(hint)) or registration_for(hint, _PLUGIN.get())
        if known is not None:
            return known
    if origin in (typing.Union, types.UnionType):
        return union_of([schema_of(argument) for argument in arguments], str(hint))
    if origin in (Annotated, Final):
        return schema_of(arguments[0])
    if origin is Literal:
        return _literal(arguments)
    if isinstance(hint, typing.NewType):
        return schema_of(hint.__supertype__)
    kind = origin or hint
    if is_alias(kind):
        bindings = dict(zip(kind.__type_params__, arguments, strict=False))
        return _within(hint, kind.__name__, lambda: schema_of(_substitute(kind.__value__, bindings)))
    if isinstance(kind, type):
        if issubclass(kind, Enum):
            return _enumeration(kind)
        if dataclasses.is_dataclass(kind):
            return _within(hint, kind.__name__, lambda: _record(kind, arguments))
        # Decimal and UUID are recognised by name, so that a process that does not use them need not import their
        # modules.
        if (kind.__module__, kind.__name__) == ("decimal", "Decimal"):
            return Scalar("Decimal", kind, SINCE_LEVEL_3)
        if (kind.__module__, kind.__name__) == ("uuid", "UUID"):
            return Scalar("UUID", kind, SINCE_LEVEL_3)
    return _container(hint, origin, arguments)


_resolve_once: Final = lru_cache(maxsize=8_192)(_resolve_as)


def _container(hint: Any, origin: Any, arguments: tuple[Any, ...]) -> Schema:
    if origin is tuple:
        if len(arguments) == 2 and arguments[1] is Ellipsis:
            return Repeated("tuple", schema_of(arguments[0]))
        return FixedTuple(tuple([schema_of(argument) for argument in arguments if argument != ()]))
    if origin in (list, Sequence) and len(arguments) == 1:
        return Repeated("list" if origin is list else "Sequence", schema_of(arguments[0]))
    if origin in (frozenset, Set) and len(arguments) == 1:
        return Repeated("frozenset", _hashable(arguments[0], f"the items of {hint}"))
    if origin in (dict, Mapping) and len(arguments) == 2:
        key = _hashable(arguments[0], f"the keys of {hint}")
        return Map("dict" if origin is dict else "Mapping", key, schema_of(arguments[1]))
    raise TypeError(_why_unsupported(hint, origin or hint))


def _why_unsupported(hint: Any, kind: Any) -> str:
    if isinstance(hint, TypeVar):
        return f"{hint} is a type parameter without a value; give the generic class a concrete type, as in Box[int]"
    if isinstance(hint, (str, typing.ForwardRef)):
        return f"the quoted annotation {hint!r} cannot be resolved here; define the type first and remove the quotes"
    name = hint.__name__ if isinstance(hint, type) else repr(hint)
    if kind is set:
        return f"{name} is mutable and has no fixed order; use frozenset[...]"
    if kind in (tuple, list, Sequence, frozenset, Set, dict, Mapping):
        return f"{name} does not say what it contains; write tuple[int, ...], frozenset[str] or Mapping[str, int]"
    if isinstance(kind, type) and issubclass(kind, Mapping) and not typing.is_typeddict(kind):
        return f"{name} cannot be stored or sent; annotate it as Mapping[key, value]"
    return f"{name} cannot be stored or sent; use a frozen dataclass, or register it with tauraft.fsm.register_type()"


def _hashable(hint: Any, what: str) -> Schema:
    schema = schema_of(hint)
    if schema.traits & (MUTABLE | HAS_MAPPING) or any(
        isinstance(node, Record) and not _compares_by_fields(node) for _, node in walk(schema, "")
    ):
        raise TypeError(
            f"{what} must be hashable and compare by value; use scalars, enums, tuples, or frozen dataclasses that "
            "compare all their fields"
        )
    return schema


def _compares_by_fields(record: Record) -> bool:
    return (
        is_generated(record.cls, "__eq__")
        and is_generated(record.cls, "__hash__")
        and all(field.declared.compare for field in record.fields)
    )


def has_order(schema: Schema) -> bool:
    """Return whether the type can be a table's key.

    Any two values must be comparable with ``<``, and equal values must encode to the same bytes.
    """
    match schema:
        case Scalar():
            return schema.name not in ("None", "float", "Decimal")
        case FixedTuple() | Repeated(spelling="tuple" | "Sequence"):
            return all(map(has_order, schema.parts))
        case OneOf():
            kinds = {type(value) for value in schema.values}
            return len(kinds) == 1 and has_order(schema_of(kinds.pop()))
        case Enumeration(cls=cls):
            return issubclass(cls, (int, str)) and cls.__eq__ in (int.__eq__, str.__eq__)
        case Record():
            is_ordered: bool = schema.cls.__dataclass_params__.order  # type: ignore[attr-defined]
            return is_ordered and _compares_by_fields(schema) and all(map(has_order, schema.parts))
    return False


def _literal(values: tuple[Any, ...]) -> OneOf:
    for value in values:
        if isinstance(value, Enum):
            _enumeration(type(value))
        elif type(value) not in _PRIMITIVES:
            raise TypeError(f"Literal[{value!r}] cannot be stored; use None, bool, int, str, bytes or an enum member")
    stored = {(type(value), value) for value in map(stored_value, values)}
    if len(stored) < len(values):
        return OneOf(
            values,
            f"two values of Literal{list(values)} have the same stored form, so they cannot be told apart; change one "
            "of them",
        )
    return OneOf(values, _too_large(map(stored_value, values)))


def _enumeration(kind: type[Enum]) -> Enumeration:
    for member in kind:
        if type(member.value) not in _PRIMITIVES:
            raise TypeError(
                f"{kind.__name__}.{member.name} has a value of type {type(member.value).__name__}, which cannot be "
                "stored; give the enum int or str values"
            )
    return Enumeration(kind, _too_large(member.value for member in kind))


def _too_large(values: Iterable[Any]) -> str:
    large = [value for value in values if type(value) is int and not -(1 << 63) <= value < 1 << 64]
    return f"the value {large[0]} does not fit 64 bits; use smaller numbers, or str values" if large else ""


def _within(hint: Any, name: str, resolve: Callable[[], Schema]) -> Schema:
    enclosing = _ENCLOSING.get()
    if hint in enclosing or len(enclosing) > _MAX_NESTING:
        raise TypeError(
            f"{name} is recursive, so its size has no limit; store each nested part as a separate row that refers to "
            "its parent's key"
        )
    token = _ENCLOSING.set((*enclosing, hint))
    try:
        return resolve()
    finally:
        _ENCLOSING.reset(token)


def _part(hint: Any, where: str, plugin: str = "") -> Schema:
    try:
        return schema_of(hint, plugin)
    except TypeError as error:
        raise TypeError(f"{where}: {error}") from error


def _record(kind: Any, arguments: tuple[Any, ...]) -> Record:
    if not kind.__dataclass_params__.frozen:
        raise TypeError(
            f"{kind.__name__} is mutable, so it could change after it is stored; declare it with "
            "@dataclass(frozen=True)"
        )
    declared = dataclasses.fields(kind)
    if not set(parameters_of(kind.__init__)[1:]) <= {field.name for field in declared}:
        if hasattr(kind, "__pydantic_validator__") or hasattr(kind, "__pydantic_model__"):
            raise TypeError(
                f"{kind.__name__} is a pydantic dataclass, whose constructor may convert its fields; use "
                "dataclasses.dataclass, or register the class with tauraft.fsm.register_type()"
            )
        raise TypeError(
            f"{kind.__name__}.__init__ has a parameter that is not a field, so the object cannot be rebuilt from its "
            "fields; replace the InitVar or the extra argument with a classmethod that creates the instance"
        )
    bindings = _bindings(kind, arguments)
    fields = tuple([_field(kind, field, bindings) for field in declared])
    has_own_init = not is_generated(kind, "__init__", may_inherit=True) or (
        kind.__new__ is not object.__new__ and bool(fields)
    )
    post_init = getattr(kind, "__post_init__", None)
    traits = 0 if post_init is None else RUNS_CODE if post_init is Checked.__post_init__ else RUNS_CODE | MAY_ALTER
    return Record(kind, fields, has_own_init, traits)


def _field(kind: type, field: dataclasses.Field[Any], bindings: Mapping[Any, Any]) -> Field:
    where = f"{kind.__name__}.{field.name}"
    if not field.init:
        raise TypeError(f"{where}: a field with init=False cannot be restored when it is read; make it a property")
    if not _is_constant(field.default_factory):
        raise TypeError(
            f"{where}: its default_factory may return a different value in each process, but all replicas must "
            "compute the same default; use default=, or pass the value explicitly"
        )
    try:
        hint = hint_of(kind, field.name)
    except NameError as error:
        raise TypeError(
            f"{where}: cannot resolve the annotation ({error}); define or import the type at module level, outside "
            "`if TYPE_CHECKING`"
        ) from error
    return Field(field, _part(_substitute(hint, bindings), where))


def _is_constant(factory: Any) -> bool:
    """Return whether a ``default_factory`` is known to return the same value in every process.

    Only a few types qualify. An arbitrary function does not qualify, because it might read a clock, for example.
    """
    return (
        factory is dataclasses.MISSING
        or factory in (list, dict, tuple, frozenset, FrozenMap, str, bytes, int, float, bool, timedelta, time)
        or (isinstance(factory, type) and (dataclasses.is_dataclass(factory) or factory.__module__ == "decimal"))
    )


def _bindings(kind: type, arguments: tuple[Any, ...]) -> dict[Any, Any]:
    """Map the type parameters of a generic dataclass, and those of its base classes, to their types."""
    bindings = dict(zip(getattr(kind, "__parameters__", ()), arguments, strict=False))
    for ancestor in kind.__mro__:
        for base in vars(ancestor).get("__orig_bases__", ()):
            origin = typing.get_origin(base)
            if dataclasses.is_dataclass(origin):
                for parameter, given in zip(getattr(origin, "__parameters__", ()), typing.get_args(base), strict=False):
                    bindings.setdefault(parameter, _substitute(given, bindings))
    return bindings


def _substitute(hint: Any, bindings: Mapping[Any, Any]) -> Any:
    if isinstance(hint, TypeVar):
        return bindings.get(hint, hint)
    free = getattr(hint, "__parameters__", ()) if bindings else ()
    return hint[tuple(bindings.get(parameter, parameter) for parameter in free)] if free else hint
