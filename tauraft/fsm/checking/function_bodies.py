"""Answers questions about the bodies of a plugin's functions, so that ``mistakes`` can tell helpers from dead code.

The answers depend on the Python version and on the source files, so they must never decide a replicated result.
"""

from __future__ import annotations

import ast
import dis
import inspect
import sys
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from tokenize import TokenError
from types import CodeType, FunctionType
from typing import Any

from tauraft.fsm.methods import MessageMethod


def is_mentioned(name: str, cls: type, *, in_modules: bool = True) -> bool:
    """Return whether ``name`` is used by a method of the class or its bases, or by a function in their modules."""
    owners = [owner for owner in cls.__mro__ if owner.__module__ not in ("builtins", "tauraft.fsm")]
    spaces = [*owners, *filter(None, {sys.modules.get(owner.__module__) for owner in owners if in_modules})]
    values = [value for space in spaces for key, value in vars(space).copy().items() if key != name]
    return any(name in code.co_names or name in code.co_consts for code in _code_in(values))


def _code_in(values: Iterable[Any]) -> Iterator[CodeType]:
    """Yield the code of the functions among ``values``, and of the functions that they contain or wrap."""
    waiting, seen = list(values), set()
    while waiting:
        value = waiting.pop()
        if id(value) in seen:
            continue
        seen.add(id(value))
        kind = type(value)  # ``isinstance`` would evaluate a lazy proxy, such as Django's settings
        if kind is CodeType:
            yield value
            waiting += value.co_consts
        elif kind is FunctionType:
            waiting.append(value.__code__)
            for cell in value.__closure__ or ():
                with suppress(ValueError):  # the variable has no value yet
                    waiting.append(cell.cell_contents)
        elif kind is MessageMethod:
            waiting.append(value.function)
        elif kind is property:
            waiting += value.fget, value.fset
        elif kind in (staticmethod, classmethod):
            waiting.append(value.__func__)


def is_empty(function: FunctionType) -> bool:
    """Return whether the function uses no name or attribute, as when its body is ``pass``."""
    return not function.__code__.co_names and not function.__code__.co_freevars


def has_same_body(one: Any, other: Any) -> bool:
    """Return whether two functions are the same, or one is a copy of the other."""
    try:
        return one is other or _body(one) == _body(other)
    except Exception:  # a closure may hold values that cannot be compared, such as arrays
        return False


def _body(function: FunctionType) -> object:
    return _instructions(function.__code__), function.__closure__, function.__defaults__


def _instructions(code: CodeType) -> list[object]:
    return [
        (one.opname, _instructions(one.argval) if isinstance(one.argval, CodeType) else one.argval)
        for one in dis.get_instructions(code)
    ]


def has_no_output(function: Any, tables: Collection[str]) -> bool:
    """Return whether the function's source shows that it returns only None, and stores no row in ``tables`` either."""
    try:
        # The enclosing block allows a method's indentation, which ``dedent`` cannot remove around multi-line strings.
        source = inspect.getsource(function)
        tree = ast.parse(f"if True:\n{source}" if source[0].isspace() else source)
    except (OSError, TypeError, SyntaxError, TokenError):
        return False
    is_found = False  # the function may be a lambda, or its file may have changed since the import
    for node in ast.walk(tree):
        match node:
            case ast.FunctionDef(name=name) if name == function.__name__:
                is_found = True
            case ast.Return(value=value) if value and ast.unparse(value) != "None":
                return False
            case (
                ast.Subscript(value=ast.Attribute(attr=name), ctx=ast.Store())
                | ast.Attribute(value=ast.Attribute(attr=name), attr="update" | "setdefault")
            ) if name in tables:
                return False
    return is_found
