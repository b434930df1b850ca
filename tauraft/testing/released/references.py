"""Lists the global names that a piece of code reads, and how it uses each of them.

``settings.FEES["gold"]`` reads the name ``settings`` with the path ``("FEES", Key("gold"))``. The path lets
``used_code`` leave out the rest of a module, a class or a dict. An empty path means that the object itself is passed on.
"""

from __future__ import annotations

import ast
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Final, NamedTuple, TypeAlias

CALLED: Final = "()"  # ends a path whose object is called without positional arguments
NAMED: Final = ":"  # ends a path whose object must only exist, as in the annotation of a helper's parameter
_REFLECTION: Final = frozenset(
    {"getattr", "hasattr", "vars", "dir", "asdict", "astuple", "fields", "getmembers", "attrgetter", "methodcaller"}
)
_GENERIC_BUILTINS: Final = ("tuple", "list", "dict", "frozenset", "type")


class Key(NamedTuple):
    """A step of a path that looks up a literal string."""

    value: str


Path: TypeAlias = tuple[str | Key, ...]
Import: TypeAlias = tuple[ast.Import | ast.ImportFrom, ast.alias]
Function: TypeAlias = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda
Scope: TypeAlias = Mapping[str, Sequence[Import] | None]  # local names with their imports; None marks a global name


def chain(node: ast.expr) -> tuple[ast.expr, Path]:
    """Split an expression into its root and the attributes and literal keys that follow the root."""
    match node:
        case ast.Attribute(value, name):
            root, path = chain(value)
            return root, (*path, name)
        case ast.Subscript(value, ast.Constant(str() as key)):
            root, path = chain(value)
            return root, (*path, Key(key))
    return node, ()


def last_name(node: ast.expr) -> str:
    """Return ``"c"`` for ``c``, ``a.b.c``, ``c(...)`` and ``c[...]``."""
    match node:
        case ast.Name(name) | ast.Attribute(attr=name):
            return name
        case ast.Call(inner) | ast.Subscript(inner):
            return last_name(inner)
    return ""


def updated_keys(call: ast.Call) -> list[Key]:
    """Return the keys of a call such as ``x.update(a=1)`` or ``x.update({"a": 1})``, if all of them are written out."""
    keys: list[object] = [one.arg for one in call.keywords]
    for argument in call.args:
        keys += [_literal(key) for key in argument.keys] if isinstance(argument, ast.Dict) else [None]
    found = [Key(key) for key in keys if isinstance(key, str)]
    return found if getattr(call.func, "attr", "") == "update" and len(found) == len(keys) else []


def _literal(node: ast.expr | None) -> object:
    return node.value if isinstance(node, ast.Constant) else None


def bound_by(node: ast.Import | ast.ImportFrom, alias: ast.alias) -> str:
    return alias.asname or (alias.name.partition(".")[0] if isinstance(node, ast.Import) else alias.name)


def bindings_in(nodes: Iterable[ast.AST]) -> dict[str, list[Import] | None]:
    """Return the names that ``nodes`` bind in their own scope, in the form of a ``Scope``."""
    found: dict[str, list[Import]] = {}
    outer: dict[str, None] = {}
    waiting = list(nodes)
    for node in waiting:
        match node:
            case ast.Name(name, ast.Store() | ast.Del()):
                found.setdefault(name, [])
            case ast.Name() | ast.Constant() | ast.Lambda():
                pass
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
                found.setdefault(node.name, [])
            case ast.Import() | ast.ImportFrom():
                for alias in node.names:
                    found.setdefault(bound_by(node, alias), []).append((node, alias))
            case ast.Global(names):
                outer |= dict.fromkeys(names)
            case ast.comprehension():
                waiting += node.ifs
            case _:
                if isinstance(node, ast.ExceptHandler | ast.MatchAs | ast.MatchStar) and node.name:
                    found.setdefault(node.name, [])
                waiting += ast.iter_child_nodes(node)
    return {**found, **outer}


def parameters_of(function: Function) -> list[ast.arg]:
    given = function.args
    return [*given.posonlyargs, *given.args, *given.kwonlyargs, *filter(None, (given.vararg, given.kwarg))]


def scope_of(function: Function) -> Scope:
    body = [function.body] if isinstance(function, ast.Lambda) else function.body
    return {one.arg: [] for one in parameters_of(function)} | bindings_in(body)


class References(ast.NodeVisitor):
    """What the given nodes read.

    Attributes:
        names: The global names, with their paths.
        imported: The names that a function imports for itself, with their paths.
        attributes: Every word that may name an attribute of some object.
        reflects: Whether the code reads attributes whose names it computes, other than those of ``self``.
        reflects_on_self: The same for ``self`` and ``cls``.
        reads_errors: Whether the code catches an error and may use its text.
    """

    def __init__(self, nodes: Iterable[ast.AST]) -> None:
        self.names: list[tuple[str, Path]] = []
        self.imported: list[tuple[Import, Path]] = []
        self.attributes: set[str] = set()
        self.reflects = self.reflects_on_self = self.reads_errors = False
        self._scopes: list[Scope] = []
        self._caught: list[str | None] = []
        self._visit_all(nodes)

    def _visit_all(self, nodes: Iterable[ast.AST | None]) -> None:
        for node in filter(None, nodes):
            self.visit(node)

    @contextmanager
    def _inside(self, scope: Scope) -> Iterator[None]:
        self._scopes.append(scope)
        yield
        self._scopes.pop()

    def _read(self, node: ast.expr, end: Path = ()) -> None:
        root, path = chain(node)
        path += end
        self.attributes.update(step for step in path if isinstance(step, str))
        if "__dict__" in path:
            self._note_reflection(root)
            path = path[: path.index("__dict__")]
        if not isinstance(root, ast.Name):
            self.visit(root)
            return
        if root.id in self._caught and path[:1] in ((), ("args",), ("message",)):
            self.reads_errors = True
        imports = next((scope[root.id] for scope in reversed(self._scopes) if root.id in scope), None)
        if imports is None:
            self.names.append((root.id, path))
        else:
            self.imported += [(one, path) for one in imports]

    def _note_reflection(self, subject: ast.expr) -> None:
        if isinstance(subject, ast.Name) and subject.id in ("self", "cls"):
            self.reflects_on_self = True
        else:
            self.reflects = True

    def _read_type(self, node: ast.expr | None, end: Path = ()) -> None:
        """Read an annotation, in which a string is code."""
        match node:
            case ast.Constant(str() as text):
                with suppress(SyntaxError, ValueError):
                    self._read_type(ast.parse(text.strip(), mode="eval").body, end)
            case ast.Tuple(parts) | ast.List(parts):
                for part in parts:
                    self._read_type(part, end)
            case ast.BinOp(left, ast.BitOr(), right):
                self._read_type(left, end)
                self._read_type(right, end)
            case ast.Subscript(generic, inner) if last_name(generic) != "Literal":
                self._read(generic, end)
                self._read_type(inner, end)
            case ast.expr():
                self._read(node, end)

    def visit_Name(self, node: ast.Name) -> None:
        if isinstance(node.ctx, ast.Load):
            self._read(node)

    def visit_Attribute(self, node: ast.Attribute) -> None:
        self._read(node)

    def visit_Subscript(self, node: ast.Subscript) -> None:
        name = last_name(node.value)
        if name in _GENERIC_BUILTINS or (name[:1].isupper() and not name.isupper() and name != "Literal"):
            self._read_type(node)
        elif chain(node)[0] is node:
            self.generic_visit(node)
        else:
            self._read(node)

    def visit_Constant(self, node: ast.Constant) -> None:
        if isinstance(node.value, str) and node.value.isidentifier():
            self.attributes.add(node.value)

    def visit_Call(self, node: ast.Call) -> None:
        self.attributes.update(one.arg for one in node.keywords if one.arg)
        rest: list[ast.AST] = [*node.args, *node.keywords]
        match node.func, node.args:
            case ast.Name("getattr" | "hasattr"), [subject, ast.Constant(str() as name), *_]:
                self._read(subject, (name,))
                del rest[:2]
            case ast.Attribute(attr="get"), [ast.Constant(str() as key), *_]:
                self._read(node.func, (Key(key),))
            case _ if keys := updated_keys(node):
                for updated in keys:
                    self._read(node.func, (updated,))
            case ast.Name("globals" | "eval"), _:
                self.reflects = True
                self.names.append(("*", ()))
            case _:
                if node.args and last_name(node.func) in _REFLECTION:
                    self._note_reflection(node.args[0])
                self._read(node.func, () if node.args or not all(one.arg for one in node.keywords) else (CALLED,))
        self._visit_all(rest)

    def visit_MatchClass(self, node: ast.MatchClass) -> None:
        self.attributes.update(node.kwd_attrs)
        self.generic_visit(node)

    def visit_AugAssign(self, node: ast.AugAssign) -> None:
        self._read(node.target) if isinstance(node.target, ast.Name) else self.visit(node.target)
        self.visit(node.value)

    def visit_AnnAssign(self, node: ast.AnnAssign) -> None:
        self._read_type(node.annotation)
        self.visit(node.target)
        self._read_type(node.value) if last_name(node.annotation) == "TypeAlias" else self._visit_all([node.value])

    def visit_Import(self, node: ast.Import | ast.ImportFrom) -> None:
        self.imported += [((node, alias), (NAMED,)) for alias in node.names]

    visit_ImportFrom = visit_Import

    def visit_Raise(self, node: ast.Raise) -> None:
        self._visit_all(one for one in (node.exc, node.cause) if getattr(one, "id", "") not in self._caught)

    def visit_ExceptHandler(self, node: ast.ExceptHandler) -> None:
        self._caught.append(node.name)
        self.generic_visit(node)
        self._caught.pop()

    def visit_FunctionDef(self, node: Function) -> None:
        decorators = getattr(node, "decorator_list", [])
        self._visit_all([*decorators, *node.args.defaults, *node.args.kw_defaults, *getattr(node, "type_params", ())])
        # A decorator such as ``@applies`` makes the annotations part of a stored format.
        for annotation in [*(one.annotation for one in parameters_of(node)), getattr(node, "returns", None)]:
            self._read_type(annotation, () if decorators else (NAMED,))
        with self._inside(scope_of(node)):
            self._visit_all([node.body] if isinstance(node, ast.Lambda) else node.body)

    visit_AsyncFunctionDef = visit_Lambda = visit_FunctionDef

    def visit_ListComp(self, node: ast.ListComp | ast.SetComp | ast.DictComp | ast.GeneratorExp) -> None:
        first, *others = node.generators
        self.visit(first.iter)
        with self._inside(bindings_in(one.target for one in node.generators)):
            results = [node.key, node.value] if isinstance(node, ast.DictComp) else [node.elt]
            self._visit_all([*first.ifs, *others, *results])

    visit_SetComp = visit_DictComp = visit_GeneratorExp = visit_ListComp
