"""Finds the attributes of a state machine whose contents have changed, such as a dict that is used in place of a table.

A dict may also be a constant, so having one proves nothing. ``MutationWatch`` records the contents before a call, and
compares them afterwards. It runs no code of the plugin.
"""

from __future__ import annotations

from collections import ChainMap, UserDict, UserList, defaultdict, deque
from collections.abc import Iterable
from enum import Enum
from functools import cached_property
from itertools import chain, count, islice
from types import MemberDescriptorType, SimpleNamespace
from typing import Any, Final, TypeAlias

MAX_VALUES: Final = 10_000  # for each attribute; beyond this, a container is compared only by its length
# An attribute is compared in every call if it has few values, or is a short container of scalars, such as an empty cache.
FEW_VALUES: Final = 4
FEW_SCALARS: Final = 32
# The others are paid from a budget of values, so that large constants cannot slow a plugin down.
FIRST_BUDGET: Final = 100_000
BUDGET_PER_CALL: Final = 1

_SCALARS: Final = (type(None), bool, int, float, str, bytes)
_are_scalars: Final = frozenset(_SCALARS).issuperset
_COLLECTIONS: Final[tuple[Any, ...]] = (list, tuple, set, deque, bytearray)
# For each attribute: the class that defines it or None for the instance, its name, its value, and the contents of a container.
Sample: TypeAlias = list[tuple[type | None, str, object, list[object] | None]]


class MutationWatch:
    """Watches the attributes of ``fsm`` and of its classes, except for those that the class ``base`` defines."""

    def __init__(self, fsm: object, base: type) -> None:
        owners = [owner for owner in type(fsm).__mro__ if owner not in base.__mro__]
        self._packages = {owner.__module__.partition(".")[0] for owner in owners} - {"tauraft"}
        self._base = base
        self._budget = FIRST_BUDGET
        self._scalars: list[
            tuple[type | None, str]
        ] = []  # only those of classes, because an instance checks assignments
        self._small: list[tuple[type | None, str]] = []
        self._large: list[tuple[type | None, str]] = []
        for owner in (None, *owners):
            for name, value in vars(fsm if owner is None else owner).items():
                if not name.isidentifier() or name.startswith("__") or hasattr(base, name):
                    continue
                if type(value) in _SCALARS:
                    self._scalars += [] if owner is None else [(owner, name)]
                elif len(contents := self._contents(value)) > 1:
                    (self._small if len(contents) <= FEW_VALUES else self._large).append((owner, name))

    def sample(self, fsm: object) -> Sample:
        """Record the attributes, for ``changed``. The large ones are left out while the budget is used up."""
        if not (self._scalars or self._small or self._large):
            return []
        self._budget += BUDGET_PER_CALL
        found: Sample = [(owner, name, vars(owner).get(name), None) for owner, name in self._scalars]
        for owner, name in self._small if self._budget < 0 else chain(self._small, self._large):
            value = _value_of(fsm, owner, name)
            found.append((owner, name, value, contents := self._contents(value)))
            self._budget -= len(contents) if len(contents) > FEW_VALUES else 0
        return found

    def changed(self, fsm: object, before: Sample) -> Sample:
        """Return the part of ``before`` whose attributes now have another value or other contents."""
        return [
            (owner, name, value, contents)
            for owner, name, value, contents in before
            if _value_of(fsm, owner, name) is not value or (contents and self._differs(value, contents))
        ]

    def changed_in_place(self, fsm: object, before: Sample) -> Sample:
        """Return the part of ``before`` whose attributes still have the same value, but with other contents."""
        return self.changed(fsm, [one for one in before if _value_of(fsm, *one[:2]) is one[2]])

    def _differs(self, value: object, contents: list[object]) -> bool:
        return (now := self._contents(value)) != contents and bool(now)

    def _contents(self, value: Any) -> list[object]:
        try:
            kind = type(value)
            if kind in (dict, list, set, tuple) and len(value) <= FEW_SCALARS:
                items = [*value, *value.values()] if kind is dict else [*value]
                if _are_scalars(map(type, items)):
                    return [kind, items]
            return self._flatten(value)
        except Exception:  # the value is unusual, or another thread is changing it
            return []

    def _flatten(self, value: object) -> list[object]:
        """Return the scalars inside ``value``, and the type in place of each other object."""
        values, seen = [value], set()
        for one in values:  # the list grows during the loop
            if type(one) not in _SCALARS and id(one) not in seen:
                seen.add(id(one))
                values += islice(self._parts(one) or (), max(1, MAX_VALUES - len(values)))
        return [one if type(one) in _SCALARS else type(one) for one in values]

    def _parts(self, value: Any) -> Iterable[object] | None:
        """Return what a container holds, after its length. Return None for an object such as a logger or a table."""
        kind = type(value)  # ``isinstance`` would evaluate a lazy proxy
        if issubclass(kind, defaultdict):  # merely reading a missing key adds an empty value
            self._budget -= min(dict.__len__(value), MAX_VALUES)
            pairs = [pair for pair in islice(dict.items(value), MAX_VALUES) if not _is_empty(pair[1])]
            return chain([len(pairs)], *pairs)
        if issubclass(kind, dict):
            return chain([dict.__len__(value)], chain.from_iterable(dict.items(value)))
        for base in _COLLECTIONS:
            if issubclass(kind, base):
                return chain([base.__len__(value)], base.__iter__(value))
        if issubclass(kind, Enum):
            return [value._name_]
        if kind is count or (kind.__module__, kind.__name__) == ("decimal", "Decimal"):
            return [repr(value)]
        is_own = kind.__module__.partition(".")[0] in self._packages or hasattr(kind, "__dataclass_fields__")
        is_record = is_own or issubclass(kind, (SimpleNamespace, UserDict, UserList, ChainMap))
        if not is_record or issubclass(kind, (self._base, type)) or kind.__module__.startswith("tauraft."):
            return None
        fields = _fields_of(value)
        return [len(fields), *fields]


def _value_of(fsm: object, owner: type | None, name: str) -> object:
    return vars(fsm if owner is None else owner).get(name)


def _is_empty(value: object) -> bool:
    return type(value) in (*_SCALARS, *_COLLECTIONS, dict) and not value


def _fields_of(record: object) -> list[object]:
    declared = {name: one for owner in reversed(type(record).__mro__) for name, one in vars(owner).items()}
    fields: dict[str, object] = {}
    for name, one in declared.items():
        try:
            if name == "__dict__":
                fields |= object.__getattribute__(record, name)
            elif type(one) is MemberDescriptorType:
                fields[name] = one.__get__(record)
        except AttributeError:  # the slot has no value yet
            continue
    return [one for name, one in fields.items() if type(declared.get(name)) is not cached_property]
