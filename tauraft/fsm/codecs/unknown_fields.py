"""Lets a dataclass instance carry the stored fields that its class does not declare (SAFETY 115).

Such an instance belongs to a subclass, the *carrier*, which is created on demand. It has the name, the fields, the text,
the hash and the comparisons of the plugin's class. The unknown fields are an ``InitVar`` of the carrier, so that
``dataclasses.replace`` passes them on, whereas ``fields``, ``asdict`` and ``astuple`` leave them out.

The ordinary codecs refuse a carrier as they refuse any subclass. Their callers then turn to ``codecs.tolerant``.
"""

from __future__ import annotations

import dataclasses
import types
from collections.abc import Callable, Sequence
from typing import Any, Final

_UNKNOWN: Final = "_tauraft_unknown_fields"
_COMPARISONS: Final = ("__eq__", "__ne__", "__lt__", "__le__", "__gt__", "__ge__")
# By the plugin's class. A class is listed once a stored value of it has had unknown fields.
CARRIERS: Final[dict[type, type]] = {}


class Carrier:
    """The first base class of every carrier. The second is the plugin's class."""

    __slots__ = ()

    def __init_subclass__(cls) -> None:
        """Keep the plugin's own hook from running, because it may register the class under its name."""


def unknown_fields(value: Any) -> Sequence[Any] | None:
    """Return the stored forms of the fields that follow the declared ones, or None if the value was newly built.

    Even a carrier may be newly built, by ``type(row)(...)``.
    """
    return getattr(value, _UNKNOWN) if isinstance(value, Carrier) else None


def with_unknown_fields(value: Any, fields: Sequence[Any]) -> Any:
    """Return a copy of a dataclass instance that carries ``fields``. This runs no code of the plugin."""
    kind = type(value)
    carrying = _copy_as(CARRIERS.get(kind) or CARRIERS.setdefault(kind, _carrier_of(kind)), value)
    object.__setattr__(carrying, _UNKNOWN, fields)
    return carrying


def without_unknown_fields(value: Any) -> Any:
    """Return a carrier as an instance of the plugin's own class, and any other value as it is."""
    return _copy_as(type(value).__bases__[1], value) if isinstance(value, Carrier) else value


def _copy_as(kind: type, value: Any) -> Any:
    made: Any = object.__new__(kind)
    state: Any = object.__getstate__(value)  # the instance's dict, or a pair of that and its slots
    for attributes in state if type(state) is tuple else (state,):
        for name, part in (attributes or {}).items():
            if name != _UNKNOWN:
                object.__setattr__(made, name, part)
    return made


def _carrier_of(kind: Any) -> type:
    def initialize(self: Any, /, *arguments: Any, **named: Any) -> None:
        object.__setattr__(self, _UNKNOWN, named.pop(_UNKNOWN, None))
        kind.__init__(self, *arguments, **named)

    declaration = dataclasses.make_dataclass("Declaration", [(_UNKNOWN, dataclasses.InitVar, None)])
    members = {
        "__init__": initialize,
        "__module__": kind.__module__,
        "__qualname__": kind.__qualname__,
        "__hash__": kind.__hash__,
        "__dataclass_fields__": kind.__dataclass_fields__ | vars(declaration)["__dataclass_fields__"],
        _UNKNOWN: None,
    }
    if kind.__eq__ is not object.__eq__:  # the generated comparisons accept only their own class
        members |= {name: _comparison(getattr(kind, name)) for name in _COMPARISONS}
    return types.new_class(kind.__name__, (Carrier, kind), exec_body=lambda namespace: namespace.update(members))


def _comparison(compare: Callable[[Any, Any], Any]) -> Callable[[Any, Any], Any]:
    return lambda one, other: compare(without_unknown_fields(one), without_unknown_fields(other))
