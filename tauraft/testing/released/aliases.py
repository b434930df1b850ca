"""Finds the other names of an object that a statement changes.

After ``NEW = OLD``, a change of ``NEW`` is a change of ``OLD``. After a shallow copy, such as ``NEW = dict(OLD)``, that
holds for a change inside one of its items. Only assignments are followed, and their order is ignored.
"""

from __future__ import annotations

import ast
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from tauraft.testing.released.modules import Hop, Module, Modules
from tauraft.testing.released.references import Path, Scope, chain, last_name

_DICTS: Final = frozenset({"dict", "defaultdict", "OrderedDict", "Counter"})
_CONTAINERS: Final = _DICTS | {"list", "set", "deque", "bytearray", "sorted", "copy"}
_DISPLAYS: Final = (ast.Dict, ast.List, ast.Set, ast.DictComp, ast.ListComp, ast.SetComp)
_MAX_ALIASES: Final = 6  # in a row, which also ends a cycle


class Change(NamedTuple):
    """A change of an object that is reached from ``name``. For ``a.b[c].d = 1``, ``path`` is ``("b",)``."""

    name: str
    path: Path
    depth: int  # how many attributes and items lead from the name to the changed object, here 2

    @staticmethod
    def of(node: ast.expr) -> Change:
        """Describe a change of the value of ``node``, or of its container if ``node`` is assigned or deleted."""
        root, path = chain(node)
        depth = len(path) - isinstance(getattr(node, "ctx", None), ast.Store | ast.Del)
        if isinstance(root, ast.Subscript):
            inner = Change.of(root.value)
            return inner._replace(depth=inner.depth + 1 + depth)
        return Change(root.id if isinstance(root, ast.Name) else "", path, depth)


class Aliases:
    """Resolves changes that are made by ``nodes``, which are a top-level statement or the body of a function."""

    def __init__(self, modules: Modules, module: Module, nodes: Iterable[ast.AST], scope: Scope) -> None:
        self._modules, self._module, self._scope = modules, module, scope
        self._assignments = [one for one in nodes if isinstance(one, ast.Assign | ast.AnnAssign)]

    def local(self, change: Change, left: int = _MAX_ALIASES) -> Iterator[Change]:
        """Yield ``change``, and the same change under each name from which ``nodes`` have assigned its object."""
        yield change
        for value in _values_of(change.name, self._assignments) if left else ():
            for other in _through(value, change):
                yield from self.local(other, left - 1)

    def hops(self, change: Change) -> Iterator[Hop]:
        """Yield each global name that leads to the changed object."""
        for one in self.local(change):
            if one.name and self._scope.get(one.name) is None:
                yield from self._global(self._module, one, _MAX_ALIASES)

    def is_dict(self, hop: Hop) -> bool:
        values = self._values_at(hop)
        return bool(values) and all(isinstance(one, ast.Dict) or _is_call_of(one, _DICTS) for one in values)

    def changes_in_place(self, hop: Hop, operand: ast.expr) -> bool:
        """Return whether an operator such as ``+=`` changes the object at ``hop``, instead of making a new one."""
        values = self._values_at(hop) if hop.name and not hop.path else [operand]  # The operand hints at the type.
        return any(isinstance(one, _DISPLAYS) or _is_call_of(one, _CONTAINERS) for one in values)

    def _values_at(self, hop: Hop) -> list[ast.expr]:
        home = self._modules.get(hop.module) if hop.name and not hop.path else None
        return list(_values_of(hop.name, home.bindings.get(hop.name, ()))) if home else []

    def _global(self, module: Module, change: Change, left: int) -> Iterator[Hop]:
        for hop in self._modules.follow(module, change.name, change.path):
            if hop.via is not None or not hop.name:
                continue
            yield hop
            rest = Change(hop.name, hop.path, change.depth - len(change.path) + len(hop.path))
            if left and rest.depth >= 0 and (home := self._modules.get(hop.module)):
                for other in _origins(home.bindings.get(hop.name, []), rest):
                    yield from self._global(home, other, left - 1)


def _origins(statements: list[ast.stmt], change: Change) -> Iterator[Change]:
    """Yield ``change`` under the names from which ``statements`` take the changed object."""
    for value in _values_of(change.name, statements):
        yield from _through(value, change)
    for kind in statements:
        if isinstance(kind, ast.ClassDef) and change.depth and change.path and isinstance(name := change.path[0], str):
            values = list(_values_of(name, kind.body))
            for value in values:
                yield from _through(value, Change(name, change.path[1:], change.depth - 1))
            for base in () if values else kind.bases:
                yield from _through(base, change)


def _values_of(name: str, statements: Iterable[ast.stmt]) -> Iterator[ast.expr]:
    for one in statements:
        if isinstance(one, ast.Assign | ast.AnnAssign) and one.value is not None:
            targets = one.targets if isinstance(one, ast.Assign) else [one.target]
            names = [target.id for target in targets if isinstance(target, ast.Name)]
            if name in names:
                yield one.value
                yield from (ast.Name(other, ast.Load()) for other in names[: names.index(name)])


def _through(value: ast.expr, change: Change) -> Iterator[Change]:
    """Yield ``change`` under the names in ``value``, which was assigned to the changed name."""
    copied: list[ast.expr] = []
    match value:
        case ast.Call(callee, [original, *_]) if last_name(callee) in _CONTAINERS:
            copied = [original]
        case ast.Call(ast.Attribute(original, "copy")) | ast.Subscript(original, ast.Slice()):
            copied = [original]
        case ast.BinOp(left, ast.BitOr() | ast.Add(), right):
            copied = [left, right]
        case ast.Dict(keys, values):
            copied = [one for key, one in zip(keys, values, strict=True) if key is None]
        case ast.List(items):
            copied = [one.value for one in items if isinstance(one, ast.Starred)]
        case _ if (origin := Change.of(value)).name:
            is_exact = origin.depth == len(origin.path)
            yield Change(origin.name, origin.path + (change.path if is_exact else ()), origin.depth + change.depth)
    for one in copied if change.depth > 0 else ():
        yield from _through(one, change)


def _is_call_of(value: ast.expr, names: frozenset[str]) -> bool:
    return isinstance(value, ast.Call) and last_name(value.func) in names
