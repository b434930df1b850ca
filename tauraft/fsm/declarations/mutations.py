"""Finds the attributes of a state machine whose contents have changed, such as a dict that is used in place of a table.

A dict may also be a constant, so having one proves nothing. ``MutationWatch`` records the contents when the state
machine is created, and compares them later. It runs no code of the plugin, and replaces none of its objects.
"""

from __future__ import annotations

from collections import ChainMap, UserDict, UserList, defaultdict, deque
from collections.abc import Iterable, Iterator
from enum import Enum
from functools import cached_property
from itertools import chain, count, islice
from random import Random
from types import MemberDescriptorType, SimpleNamespace
from typing import Any, Final

MAX_VALUES: Final = 10_000  # for each attribute; beyond this, a container is compared only by its length
# Each comparison is paid from a budget of values, so that large constants cannot slow a plugin down.
FIRST_BUDGET: Final = 100_000
BUDGET_PER_CALL: Final = 1

_SCALARS: Final = (type(None), bool, int, float, str, bytes)
_COLLECTIONS: Final[tuple[Any, ...]] = (list, tuple, set, deque, bytearray)


class MutationWatch:
    """Remembers the attributes of ``fsm`` and of its classes, except for those that the class ``base`` defines."""

    def __init__(self, fsm: object, base: type) -> None:
        owners = [owner for owner in type(fsm).__mro__ if owner not in base.__mro__]
        self._packages = {owner.__module__.partition(".")[0] for owner in owners} - {"tauraft"}
        self._base = base
        self._budget = FIRST_BUDGET
        # The key has the class that defines the attribute, or None for the instance.
        self._contents: dict[tuple[type | None, str], list[object]] = {}
        for owner in (None, *owners):
            for name, value in vars(fsm if owner is None else owner).items():
                if name.isidentifier() and not name.startswith("__") and not hasattr(base, name):
                    # An instance's scalar changes only by an assignment, which ``check_assignment`` reports.
                    is_class_scalar = owner is not None and type(value) in _SCALARS
                    if is_class_scalar or self._parts(value) is not None:
                        self._contents[owner, name] = self._flatten(value)

    @property
    def is_needed(self) -> bool:
        return bool(self._contents)

    def changed(self, fsm: object) -> Iterator[str]:
        """Yield the name of each attribute that has changed, once. A change may only be found by a later call."""
        self._budget += BUDGET_PER_CALL
        if self._budget < 0:
            return
        for (owner, name), before in list(self._contents.items()):
            self._budget -= len(before)
            if self._flatten(vars(fsm if owner is None else owner).get(name)) != before:
                del self._contents[owner, name]
                yield name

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
        if kind is Random:
            return [hash(value.getstate())]
        is_own = kind.__module__.partition(".")[0] in self._packages or hasattr(kind, "__dataclass_fields__")
        is_record = is_own or issubclass(kind, (SimpleNamespace, UserDict, UserList, ChainMap))
        if not is_record or issubclass(kind, (self._base, type)) or kind.__module__.startswith("tauraft."):
            return None
        fields = _fields_of(value)
        return [len(fields), *fields]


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
