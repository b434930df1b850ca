"""Warns if the process that runs the node has other code for a plugin than a standby or a later cluster object.

Handlers run only in that process, so an edited script that starts beside it would silently use the old code. That
process therefore greets its standbys with a *fingerprint* of each plugin version. A fingerprint covers the loaded
methods, and the constants, functions and classes of the plugin's package that they name. It ignores comments,
docstrings, line numbers and the module's name. It serves only this warning, and is never stored.
"""

from __future__ import annotations

import dis
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from enum import Enum
from hashlib import blake2b
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final

from tauraft.fsm import FSM
from tauraft.fsm.declarations.hints import BUNDLED_MODULES
from tauraft.fsm.methods import MessageMethod
from tauraft.server.state_machine import Registry
from tauraft.util.logs import get_logger

FORM: Final = 1  # raise this when the same code gets another fingerprint
HASH_BYTES: Final = 6
MAX_PLUGINS: Final = 200  # a greeting must stay small
MAX_ITEMS: Final = 1_000  # a larger constant is compared only by its length
_log: Final = get_logger("tauraft.plugins")
_OPEN: Final[list[tuple[tuple[int, str], Registry]]] = []  # each open node's process id, data directory and plugins


class PluginCode:
    """The fingerprints of this process's third-party plugins. ``encoded`` is what a standby passes to ``compare``."""

    def __init__(self, registry: Registry) -> None:
        self._unreported: dict[bytes, tuple[str, bytes]] = {}
        for name, version, digest in registry.supported():
            if name in registry.catalog:
                continue
            fsm = registry.class_of(name, version)
            if not fsm.__module__.startswith(BUNDLED_MODULES) and len(self._unreported) < MAX_PLUGINS:
                # Bytecode differs between interpreters, so their keys differ too, and nothing is compared.
                key = _hash((FORM, sys.version, sys.flags.optimize, name, version))
                with suppress(Exception):  # an unusual constant must not prevent the start
                    code = _hash((digest, _Describer(fsm).describe(fsm)))
                    self._unreported[key] = name, code
        self.encoded = b"".join(key + code for key, (_, code) in self._unreported.items())

    def compare(self, encoded: bytes, pid: int, data_dir: str) -> None:
        """Warn once for each plugin for which the process ``pid`` has another fingerprint."""
        if pid == os.getpid():
            return  # ``noting_plugins`` has warned
        hashes = [encoded[at : at + HASH_BYTES] for at in range(0, len(encoded), HASH_BYTES)]
        for key, code in zip(hashes[::2], hashes[1::2], strict=False):
            if key in self._unreported and self._unreported[key][1] != code:
                _log.warning(
                    "process %d runs the node of %s with other code for %s than this process has, and commands and "
                    "queries use the code of that process. If you have edited the plugin, stop that process, and "
                    "start this one again",
                    pid,
                    data_dir,
                    self._unreported.pop(key)[0],
                )


def _hash(value: object) -> bytes:
    return blake2b(ascii(value).encode(), digest_size=HASH_BYTES).digest()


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
            if type(value) is FunctionType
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


@contextmanager
def noting_plugins(data_dir: str, registry: Registry) -> Iterator[None]:
    """Record this node's plugins while it is open, and warn if an earlier node has other classes for them.

    This happens when a notebook's cells run again while the earlier cluster object is still open.
    """
    place = os.getpid(), data_dir  # a forked child inherits the list, but not the nodes
    earlier = next((known for where, known in _OPEN.copy() if where == place), registry)
    for name, version, _ in registry.supported():
        if name in registry.catalog or not earlier.has(name, version):
            continue
        if earlier.class_of(name, version) is not registry.class_of(name, version):
            _log.warning(
                "%s was defined again, but this process still has %s open with the earlier class, which may go on "
                "handling its commands; close the earlier cluster object first. If no variable refers to it any more, as "
                "after rerunning a notebook's cell, restart the kernel or the process. To avoid this, use "
                "`with Cluster(...)`, or call close() before you rerun the cell",
                name,
                data_dir,
            )
    _OPEN.append((place, registry))
    try:
        yield
    finally:
        _OPEN.remove((place, registry))
