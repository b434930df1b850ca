"""Removes the prose from code: docstrings, and the texts of errors, which an author may reword in any release."""

from __future__ import annotations

import ast
import builtins
import inspect
from typing import Final, NamedTuple

from tauraft import errors
from tauraft.testing.released.modules import Module, Modules
from tauraft.testing.released.references import chain, last_name

_TEXT_PARAMETERS: Final = ("message", "msg", "text")
_MAX_BASES: Final = 10
# A text that calls anything else may change the state, so it counts as code.
_PURE: Final = frozenset(
    {"abs", "format", "get", "int", "isoformat", "join", "len", "list", "max", "min", "repr", "round", "sorted", "str"}
    | {"sum", "total_seconds", "tuple"}
)


class _Text(NamedTuple):
    """The parameter through which an error's constructor takes the text."""

    position: int
    keyword: str
    is_optional: bool


def remove_docstrings(root: ast.AST) -> None:
    """Remove every statement without an effect. A block that becomes empty gets a ``pass``."""
    for node in ast.walk(root):
        if isinstance(body := getattr(node, "body", None), list):
            body[:] = [one for one in body if not _is_idle(one)] or [ast.Pass()]


def remove_error_texts(modules: Modules, module: Module, root: ast.stmt) -> None:
    """Remove the text from each construction of an error in the top-level statement ``root``."""
    for node in ast.walk(root):
        if isinstance(node, ast.Assert) and node.msg and _is_pure(node.msg):
            node.msg = None
        elif isinstance(node, ast.Call) and (node.args or node.keywords):
            match node.func, root:
                case ast.Attribute(ast.Call(ast.Name("super")), "__init__"), ast.ClassDef(bases=[base]):
                    text = _text_of(modules, module, base, _MAX_BASES)
                case callee, _:
                    text = _text_of(modules, module, callee, _MAX_BASES) if last_name(callee)[:1].isupper() else None
            if text is not None:
                _remove(node, text)


def _remove(call: ast.Call, text: _Text) -> None:
    for keyword in list(call.keywords):
        if keyword.arg == text.keyword and _is_pure(keyword.value):
            keyword.value = ast.Constant("")
            if text.is_optional:
                call.keywords.remove(keyword)
    has_star = any(isinstance(one, ast.Starred) for one in call.args)
    if len(call.args) > text.position and not has_star and _is_pure(call.args[text.position]):
        is_last = len(call.args) == text.position + 1
        call.args[text.position : text.position + 1] = [] if text.is_optional and is_last else [ast.Constant("")]


def _text_of(modules: Modules, module: Module, callee: ast.expr, depth: int) -> _Text | None:
    """Return how the class ``callee`` takes its text, or None if it is not known to be an error with a text."""
    root, path = chain(callee)
    if not isinstance(root, ast.Name) or not depth:
        return None
    for home, definition, rest in modules.definitions(module, root.id, path):
        if rest or not isinstance(definition, ast.ClassDef) or len(definition.bases) != 1:
            return None
        inherited = _text_of(modules, home, definition.bases[0], depth - 1)
        own = [one for one in definition.body if isinstance(one, ast.FunctionDef) and one.name == "__init__"]
        if inherited is None or not own:
            return None if definition.decorator_list else inherited
        names = [one.arg for one in own[0].args.args[1:]]
        return next((_Text(at, name, False) for at, name in enumerate(names) if name in _TEXT_PARAMETERS), None)
    *_, last = modules.follow(module, root.id, path)
    library = errors if last.module.partition(".")[0] == "tauraft" else builtins if last.module == module.name else None
    kind = getattr(library, str(last.path[-1]) if last.path else last.name, None)
    if not (isinstance(kind, type) and issubclass(kind, Exception)):
        return None
    if library is builtins:
        return _Text(0, "", True)
    parameters = enumerate(inspect.signature(kind).parameters.values())
    return next((_Text(at, one.name, one.default == "") for at, one in parameters if one.name == "message"), None)


def _is_pure(text: ast.expr) -> bool:
    return not any(
        isinstance(node, ast.NamedExpr) or (isinstance(node, ast.Call) and last_name(node.func) not in _PURE)
        for node in ast.walk(text)
    )


def _is_idle(statement: ast.stmt) -> bool:
    return isinstance(statement, ast.Pass) or (
        isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant)
    )
