"""Parses the modules of a project, and follows a name through imports to the statements that bind it.

A module is prepared so that each statement does one thing: an import names one thing, and ``A, B = 1, 2`` is two
statements. Code that an import never runs, under ``if TYPE_CHECKING`` or ``if __name__ == "__main__"``, is removed.
"""

from __future__ import annotations

import ast
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import suppress
from importlib.util import resolve_name
from typing import NamedTuple

from tauraft.testing.released.project import Source
from tauraft.testing.released.references import Import, Path, bindings_in, last_name


class Module:
    """The statements of one module, including those inside a top-level ``if``, ``for``, ``try`` or the like."""

    def __init__(self, name: str, source: Source) -> None:
        self.name, self.source = name, source
        self.statements: list[ast.stmt] = []
        self.parents: dict[ast.stmt, ast.stmt] = {}
        self.bindings: dict[str, list[ast.stmt]] = defaultdict(list)  # a star import is listed under "*"
        self.body = self._index(ast.parse(source.text, source.file).body, None)

    def origin_of(self, node: ast.ImportFrom) -> str:
        """Return the absolute name of the module from which ``node`` imports."""
        package = self.name if self.source.is_package else self.name.rpartition(".")[0]
        try:
            return resolve_name("." * node.level + (node.module or ""), package)
        except ImportError:  # The module also works as a script, and catches this error.
            return "." * node.level + (node.module or "")

    def exports(self, name: str) -> bool:
        """Return whether a star import of this module may include ``name``."""
        match self.bindings.get("__all__"):
            case [ast.Assign(value=value) | ast.AnnAssign(value=ast.expr() as value)]:
                with suppress(ValueError):
                    return name in ast.literal_eval(value)
        return not name.startswith("_")

    def _index(self, block: list[ast.stmt], parent: ast.stmt | None) -> list[ast.stmt]:
        block = [part for statement in block for part in _split(statement)]
        for statement in block:
            self.statements.append(statement)
            if parent is not None:
                self.parents[statement] = parent
            for name in bindings_in(header_of(statement)):
                self.bindings[name].append(statement)
            for inner in blocks_of(statement):
                inner[:] = self._index(inner, statement)
        return block


class Hop(NamedTuple):
    """A name in a module, which a reference passes or ends at. An empty ``name`` stands for the module itself."""

    module: str
    name: str
    path: Path
    via: ast.stmt | None = None  # the import that leads on from here


class Modules:
    """The modules that ``source_of`` supplies, each parsed when it is first needed."""

    def __init__(self, source_of: Callable[[str], Source | None]) -> None:
        self._source_of = source_of
        self._parsed: dict[str, Module | None] = {}

    def get(self, name: str) -> Module | None:
        if name not in self._parsed:
            source = None if name.startswith(".") else self._source_of(name)
            self._parsed[name] = None if source is None else Module(name, source)
        return self._parsed[name]

    def follow(self, module: Module, name: str, path: Path, seen: frozenset[object] = frozenset()) -> Iterator[Hop]:
        """Yield each import that the global ``name`` of ``module`` passes, and each place where it may be defined."""
        if (module.name, name) in seen:
            return
        seen |= {(module.name, name)}
        statements = module.bindings.get(name, [])
        imports = [one for one in statements if isinstance(one, ast.Import | ast.ImportFrom)]
        if len(imports) < len(statements) or not statements:
            yield Hop(module.name, name, path)
        for one in imports:
            yield Hop(module.name, name, path, one)
            yield from self.follow_import(module, (one, one.names[0]), path, seen)
        for star in module.bindings.get("*", []):
            assert isinstance(star, ast.ImportFrom)
            origin = self.get(module.origin_of(star))
            hops = list(self.follow(origin, name, path, seen)) if origin and origin.exports(name) else []
            if origin is None or any(self._is_bound(hop) for hop in hops):
                yield Hop(module.name, name, path, star)
                yield from hops or [Hop(module.origin_of(star), name, path)]

    def follow_import(
        self, module: Module, one: Import, path: Path, seen: frozenset[object] = frozenset()
    ) -> Iterator[Hop]:
        node, alias = one
        if isinstance(node, ast.ImportFrom):
            return self._enter(module.origin_of(node), (alias.name, *path), seen)
        return self._enter(alias.name if alias.asname else alias.name.partition(".")[0], path, seen)

    def definitions(self, module: Module, name: str, path: Path) -> Iterator[tuple[Module, ast.stmt, Path]]:
        """Yield the statements of the project that define what a reference begins with, and the rest of its path."""
        for hop in self.follow(module, name, path):
            if hop.via is None and (home := self.get(hop.module)):
                for statement in home.bindings.get(hop.name, []):
                    yield home, statement, hop.path

    def _enter(self, name: str, path: Path, seen: frozenset[object]) -> Iterator[Hop]:
        if not path or not isinstance(first := path[0], str) or not first.isidentifier():
            yield Hop(name, "", path)
        elif (module := self.get(name)) is None:
            yield Hop(name, first, path[1:])
        else:
            yield from self.follow(module, first, path[1:], seen)
            if module.source.is_package and self.get(f"{name}.{first}"):
                yield from self._enter(f"{name}.{first}", path[1:], seen)

    def _is_bound(self, hop: Hop) -> bool:
        module = self.get(hop.module)
        return module is None or hop.name in module.bindings


def blocks_of(statement: ast.stmt) -> list[list[ast.stmt]]:
    """Return the blocks that a compound statement runs in the module's own scope."""
    if isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
        return []
    clauses = [statement, *getattr(statement, "handlers", ()), *getattr(statement, "cases", ())]
    return [getattr(one, field) for one in clauses for field in ("body", "orelse", "finalbody") if hasattr(one, field)]


def header_of(statement: ast.stmt) -> list[ast.AST]:
    """Return the parts of a statement that are outside its ``blocks_of``."""
    if not blocks_of(statement):
        return [statement]
    parts = [one for one in ast.iter_child_nodes(statement) if not isinstance(one, ast.stmt)]
    return [
        inner
        for one in parts
        for inner in (ast.iter_child_nodes(one) if isinstance(one, ast.ExceptHandler | ast.match_case) else [one])
        if not isinstance(inner, ast.stmt)
    ]


def _split(statement: ast.stmt) -> list[ast.stmt]:
    match statement:
        case ast.Import(names):
            return [ast.Import([one]) for one in names]
        case ast.ImportFrom(origin, names, level):
            return [ast.ImportFrom(origin, [one], level) for one in names]
        case ast.If(test) if last_name(test) == "TYPE_CHECKING" or ast.unparse(test) == "__name__ == '__main__'":
            return [part for one in statement.orelse for part in _split(one)]
        case ast.Assign([ast.Tuple(targets)], ast.Tuple(values)) if (
            len(targets) == len(values)
            and not any(isinstance(one, ast.Starred) for one in (*targets, *values))
            and not any(getattr(one, "id", None) in bindings_in(targets) for one in ast.walk(statement.value))
        ):
            return [ast.copy_location(ast.Assign([one], values[at]), statement) for at, one in enumerate(targets)]
    return [statement]
