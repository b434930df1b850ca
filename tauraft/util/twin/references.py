"""Finds the string literals of a module that refer to code, such as forward references and the names in ``__all__``.

A twin must rename these together with the code. Every other literal is data. The module is never imported, so its
syntax alone decides, and a literal counts as data in case of doubt.
"""

from __future__ import annotations

import ast
import typing
from collections.abc import Iterator
from typing import Final

_BUILTIN_GENERICS: Final = ("dict", "frozenset", "list", "set", "tuple", "type")
_MODULES_OF_GENERICS: Final = (
    "collections",
    "contextlib",
    "queue",
    "tauraft",
    "typing",
    "typing_extensions",
    "weakref",
)
# Every argument of these is a type, or the name of the type that the call defines.
_TYPE_FACTORIES: Final = ("ForwardRef", "NewType", "ParamSpec", "TypeAliasType", "TypeVar", "TypeVarTuple")


class References:
    """The literals that refer to code in one module."""

    def __init__(self, module: ast.Module) -> None:
        self._module = module
        self._imported: dict[str, str] = {}
        self._generics = set(_BUILTIN_GENERICS)
        for node in ast.walk(module):
            if isinstance(node, ast.Import | ast.ImportFrom):
                prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
                self._imported |= {alias.asname or alias.name: prefix + alias.name for alias in node.names}
                if prefix + node.names[0].name == "typing.*":
                    self._imported |= {name: prefix + name for name in typing.__all__}
            elif isinstance(node, ast.ClassDef) and (
                node.type_params or any(isinstance(base, ast.Subscript) for base in node.bases)
            ):
                self._generics.add(node.name)

    def literals(self) -> set[ast.Constant]:
        """Return the literals, apart from those inside f-strings."""
        found: set[ast.Constant] = set()
        pending: list[ast.AST] = [self._module]
        while pending:
            node = pending.pop()
            found.update(literal for part in self._referring_parts(node) for literal in self._strings(part))
            if not isinstance(node, ast.JoinedStr):
                pending += ast.iter_child_nodes(node)
        return found

    def code_of(self, expression: str) -> str:
        """Describe the code of an expression and of its forward references, without any of its data.

        Two expressions have the same description if they differ only in data. An invalid expression has an empty one.
        """
        try:
            tree = ast.parse(f"({expression})", mode="eval").body
        except SyntaxError:
            return ""
        quoted = [self.code_of(str(literal.value)) for literal in self._strings(tree)]
        for node in ast.walk(tree):
            if isinstance(node, ast.Constant):
                node.value = None
            elif isinstance(node, ast.JoinedStr):
                node.values = [part for part in node.values if not isinstance(part, ast.Constant)]
        return "".join([ast.dump(tree), *quoted])

    def _referring_parts(self, node: ast.AST) -> Iterator[ast.AST | None]:
        """Yield the parts of ``node`` in which Python expects types or names."""
        for field in ("annotation", "returns", "bound", "default_value"):
            yield getattr(node, field, None)
        match node:
            case ast.Assign(targets=[ast.Name("__all__")]) | ast.AugAssign(target=ast.Name("__all__")):
                yield node.value
            case ast.AnnAssign() if self._name(node.target) == "__all__" or self._name(node.annotation) == "TypeAlias":
                yield node.value
            case ast.ClassDef():
                yield from node.bases
            case ast.Subscript() if self._is_generic(node.value):
                yield node
            case ast.Call():
                yield from self._referring_arguments(node)
            case ast.TypeAlias():
                yield from ast.iter_child_nodes(node)

    def _referring_arguments(self, call: ast.Call) -> list[ast.expr]:
        path = self._path(call.func)
        if path[0] == "__all__":
            return call.args
        if path[0] not in ("typing", "typing_extensions"):
            return []
        match path[-1], call.args:
            case "cast", arguments:
                return arguments[:1] or [keyword.value for keyword in call.keywords if keyword.arg == "typ"]
            case "assert_type", arguments:
                return arguments[1:]
            case "TypedDict", [name, ast.Dict(values=types)]:
                return [name, *types]
            case "NamedTuple", [name, ast.List(fields) | ast.Tuple(fields)]:
                return [name, *(field.elts[-1] for field in fields if isinstance(field, ast.Tuple))]
        return [*call.args, *(keyword.value for keyword in call.keywords)] if path[-1] in _TYPE_FACTORIES else []

    def _strings(self, node: ast.AST | None) -> Iterator[ast.Constant]:
        """Yield the strings in a type or a list of names, without the data of ``Literal`` and ``Annotated``."""
        match node:
            case ast.Constant(str()):
                yield node
            case ast.Subscript(generic, ast.Tuple([first, *_])) if self._name(generic) == "Annotated":
                yield from self._strings(first)
            case ast.Subscript(generic, arguments) if self._name(generic) != "Literal":
                yield from self._strings(arguments)
            case ast.Tuple() | ast.List() | ast.BinOp() | ast.Starred():
                for child in ast.iter_child_nodes(node):
                    yield from self._strings(child)

    def _is_generic(self, node: ast.expr) -> bool:
        """Return whether ``node[...]`` is known to be a type, and not a lookup such as ``queues["AsyncJobs"]``."""
        first, *rest = self._path(node)
        return first in _MODULES_OF_GENERICS if rest else first in self._generics

    def _name(self, node: ast.expr) -> str:
        return self._path(node)[-1]

    def _path(self, node: ast.expr) -> list[str]:
        """Return the parts of a dotted name, with its import resolved. It begins with "" if its origin is unknown."""
        match node:
            case ast.Name(name):
                return self._imported.get(name, name).split(".")
            case ast.Attribute(ast.Name(name), attribute) if name not in self._imported and name != "__all__":
                return ["", attribute]
            case ast.Attribute(owner, attribute):
                return [*self._path(owner), attribute]
        return [""]
