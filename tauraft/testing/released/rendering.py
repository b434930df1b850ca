"""Writes the selected statements of each module as source, without comments and in a uniform layout."""

from __future__ import annotations

import ast
from collections import defaultdict
from collections.abc import Iterator

from tauraft.testing.released.modules import Module, blocks_of
from tauraft.testing.released.project import Source


class Selection:
    """The parts of a project that ``used_code`` has selected."""

    def __init__(self) -> None:
        self.modules: dict[str, Module] = {}
        self.kept: set[ast.stmt] = set()  # top-level statements, and those in their blocks
        self.left_out: set[ast.AST] = set()  # the unused members of kept classes, and entries of kept dicts
        self.blanked: set[ast.AST] = set()  # the unused arguments that a constructor requires
        self.imported: dict[ast.stmt, set[str]] = defaultdict(set)  # the names that are used from each import
        self.importers: dict[str, tuple[Module, ast.stmt]] = {}  # the first import of each module that was seen
        self.for_effect: dict[ast.stmt, str] = {}  # the imports of modules that change a used object


def render(selection: Selection) -> dict[str, Source]:
    """Return the selected source by module. This changes the syntax trees of the modules."""
    rendered = {}
    for name, module in selection.modules.items():
        body = list(_block(selection, module, module.body))
        future = [one for one in module.body if isinstance(one, ast.ImportFrom) and one.module == "__future__"]
        tree = _Writer(selection, module).visit(ast.Module([*future, *body] if body else [], []))
        rendered[name] = Source(ast.unparse(tree), module.source.file, module.source.is_package)
    return rendered


def _block(selection: Selection, module: Module, block: list[ast.stmt]) -> Iterator[ast.stmt]:
    for statement in block:
        if statement in selection.for_effect:
            yield ast.parse(f"__import__({selection.for_effect[statement]!r})").body[0]
        if statement not in selection.kept:
            continue
        if isinstance(statement, ast.ImportFrom):
            origin = module.origin_of(statement)
            is_own_star = statement.names[0].name == "*" and origin in selection.modules
            names = [ast.alias(one) for one in sorted(selection.imported[statement])] if is_own_star else None
            yield from (ast.ImportFrom(origin, [one], 0) for one in names or statement.names)
            continue
        for inner in blocks_of(statement):
            is_optional = inner is getattr(statement, "orelse", None) or not inner
            inner[:] = list(_block(selection, module, inner)) or ([] if is_optional else [ast.Pass()])
        if blocks_of(statement) and not getattr(statement, "body", True):
            statement.body.append(ast.Pass())  # type: ignore[attr-defined]
        yield statement


class _Writer(ast.NodeTransformer):
    def __init__(self, selection: Selection, module: Module) -> None:
        self._left_out, self._blanked, self._text = selection.left_out, selection.blanked, module.source.text

    def visit(self, node: ast.AST) -> ast.AST:
        if node in self._blanked:
            return ast.Constant(None)
        match node:
            case ast.Name():
                return node
            case ast.Constant():
                node.kind = None
                return node
            case ast.ClassDef():
                node.body = [one for one in node.body if one not in self._left_out] or [ast.Pass()]
            case ast.Dict():
                node.keys = [key for at, key in enumerate(node.keys) if node.values[at] not in self._left_out]
                node.values = [one for one in node.values if one not in self._left_out]
            case ast.Call():
                node.keywords = [one for one in node.keywords if one.value not in self._left_out]
            case ast.JoinedStr() if _has_nested_string(node):
                # Python 3.12 would write it with nested quotes of one kind, which Python 3.11 cannot read.
                written = ast.get_source_segment(self._text, node) or ast.unparse(node)
                return ast.Name(f"({written})" if "\n" in written else written, ast.Load())
        return self.generic_visit(node)


def _has_nested_string(node: ast.JoinedStr) -> bool:
    fields = [one.value for one in ast.walk(node) if isinstance(one, ast.FormattedValue)]
    return any(
        isinstance(one, ast.JoinedStr) or (isinstance(one, ast.Constant) and isinstance(one.value, str | bytes))
        for field in fields
        for one in ast.walk(field)
    )
