"""Computes the *fingerprint* of a plugin's code, which tells whether a deployment has edited the plugin.

A fingerprint covers the loaded methods, and the constants, functions and classes of the plugin's package that they name.
It ignores comments, docstrings, line numbers and the module's name. It may differ between versions of Python, so
replicas must never be required to agree on it.
"""

from __future__ import annotations

import dis
import re
from contextlib import suppress
from enum import Enum
from functools import cache
from hashlib import blake2b
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final
from weakref import WeakKeyDictionary

from tauraft.fsm import FSM
from tauraft.fsm.methods import MessageMethod

MAX_ITEMS: Final = 1_000  # a larger constant is compared only by its length
_CACHED_FUNCTION: Final = type(cache(len))
_KNOWN: Final = WeakKeyDictionary[type[FSM], bytes]()


def fingerprint_of(fsm: type[FSM]) -> bytes:
    """Return the fingerprint of a plugin's class, or no bytes if its code cannot be described.

    The first result is kept, because a handler may name a list or a dict that changes while the process runs. A node
    asks for it at its start.
    """
    if fsm not in _KNOWN:
        found = b""
        with suppress(Exception):  # an unusual constant must not stop the node
            found = blake2b(ascii(_Describer(fsm).describe(fsm)).encode(), digest_size=8).digest()
        _KNOWN[fsm] = found
    return _KNOWN[fsm]


class _Describer:
    """Converts a plugin's code to plain values that are equal in every process that has loaded the same source."""

    def __init__(self, fsm: type[FSM]) -> None:
        self._packages = {owner.__module__.partition(".")[0] for owner in fsm.__mro__ if owner not in FSM.__mro__}
        self._packages -= {"tauraft", "typing", "abc"}
        self._seen: set[int] = set()

    def describe(self, value: Any) -> object:
        kind = type(value)  # ``isinstance`` would evaluate a lazy proxy
        if kind in (bool, int, float, str, bytes, slice) or kind.__module__ in ("datetime", "decimal"):
            return repr(value)
        if issubclass(kind, Enum):
            return value.name
        if kind in (tuple, list, dict, set, frozenset):
            if len(value) > MAX_ITEMS:
                return len(value)
            items = [self.describe(one) for one in (value.items() if kind is dict else value)]
            return items if kind in (tuple, list) else sorted(items, key=ascii)
        if kind is re.Pattern:
            return value.pattern, value.flags
        if kind is _CACHED_FUNCTION:
            return self.describe(value.__wrapped__)
        if kind is MessageMethod:
            return self.describe(value.function)
        if kind in (staticmethod, classmethod, property):
            return self.describe(value.fget if kind is property else value.__func__)
        is_code = kind is FunctionType or issubclass(kind, type)
        if not is_code or not self._is_own(value.__module__) or id(value) in self._seen:
            return None
        self._seen.add(id(value))
        return self._function(value) if kind is FunctionType else self._class(value)

    def _is_own(self, module: str | None) -> bool:
        return (module or "").partition(".")[0] in self._packages

    def _class(self, cls: type) -> object:
        members = {
            name: value
            for name, value in vars(cls).items()
            # The function that evaluates the annotations refers to the class's namespace, which has its module and line.
            if (type(value) is FunctionType and not name.startswith("__annotate"))
            or (name.isidentifier() and not name.endswith("_") and not hasattr(FSM, name))
        }
        return [(name, self.describe(members[name])) for name in sorted(members)], self.describe(cls.__bases__)

    def _function(self, function: FunctionType) -> object:
        if (wrapped := vars(function).get("__wrapped__")) is not None:
            return self.describe(wrapped)  # a decorator's closure may hold counters or caches
        values: list[object] = [function.__defaults__, function.__kwdefaults__]
        for cell in function.__closure__ or ():
            with suppress(ValueError):  # the variable has no value yet
                values.append(cell.cell_contents)
        return self._code(function.__code__, function.__globals__), self.describe(values)

    def _code(self, code: CodeType, names: dict[str, Any]) -> list[object]:
        found: list[object] = []
        for one in dis.get_instructions(code):
            value = one.argval
            if one.opname == "LOAD_GLOBAL" and not value.startswith("__"):
                named = names.get(value)
                if type(named) is ModuleType and self._is_own(named.__name__):
                    named = [vars(named).get(name) for name in code.co_names]
                value = value, named
            found += one.opname, self._code(value, names) if type(value) is CodeType else self.describe(value)
        return found
