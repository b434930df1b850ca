"""Warns if a program tests a message for truth as if it were the message's answer, as in ``if Tally.total(name):``.

A correct program may also test a message, to tell it from None. The caller's source therefore decides: the test is a
mistake if its operand can be nothing but a new message. The result goes only to the log.
"""

from __future__ import annotations

import ast
import linecache
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from types import CodeType, FrameType
from typing import Final

from tauraft.util.logs import get_logger

MAX_HOPS: Final = 4  # how many variables and functions are followed from the test to the message's creation
_FUNCTIONS: Final = (ast.FunctionDef, ast.AsyncFunctionDef)


def check_truth_test(kind: type, is_query: bool, caller: FrameType) -> None:
    """Log a warning, once for each line, if ``caller`` has mistaken a message of the class ``kind`` for its answer."""
    with suppress(Exception):  # a handler's result must not depend on this check
        code = caller.f_code
        _check_line(code.co_filename, caller.f_lineno, code, kind.__qualname__, is_query)


@lru_cache(maxsize=4_096)
def _check_line(path: str, line: int, code: CodeType, qualified_name: str, is_query: bool) -> None:
    name = qualified_name.rpartition(".")[2]
    # Every ``exec`` has this name, so any source that is cached under it may belong to other code.
    lines = [] if path == "<string>" else linecache.getlines(path)
    try:
        module = ast.parse("".join(lines))
    except SyntaxError:  # the file has changed since the import
        return
    # Without the source, as at an interactive prompt, rely on the fact that programs hardly ever have optional queries.
    if _tests_new_message(module, line, name) if module.body else is_query and name in code.co_names:
        get_logger("tauraft.plugins").warning(
            "%s:%d uses %s(...) as a truth value. That is a message which has not run, so it is always true. To get "
            "its answer, pass it to cluster.%s(); in a handler, call the method on self or use context.run()",
            path,
            line,
            qualified_name.rpartition("<locals>.")[2],
            "query" if is_query else "submit",
        )


def _tests_new_message(module: ast.Module, line: int, name: str) -> bool:
    """Return whether ``line`` tests an expression that always creates a message of the class ``name``."""
    functions = [node for node in ast.walk(module) if isinstance(node, _FUNCTIONS)]

    def is_new(value: ast.expr | None, scope: ast.AST, hops: int) -> bool:
        sources: list[tuple[ast.expr | None, ast.AST]] = []
        match value:
            case ast.Call(func=ast.Name(id=called) | ast.Attribute(attr=called)):
                if called == name:
                    return True
                sources = [(result, one) for one in functions if one.name == called for result in _results(one)]
            case ast.Name(id=variable):
                sources = [(assigned, scope) for assigned in _assignments(scope, variable)]
            case ast.NamedExpr():
                sources = [(value.value, scope)]
        return bool(sources) and hops < MAX_HOPS and all(is_new(*source, hops + 1) for source in sources)

    around = [one for one in functions if one.lineno <= line <= (one.end_lineno or 0)]
    scope = around[-1] if around else module
    return any(
        is_new(operand, scope, 0)
        for node in ast.walk(scope)
        for test in _tests(node)
        if getattr(node, "lineno", test.lineno) <= line <= (test.end_lineno or 0)
        for operand in _operands(test)
    )


def _tests(node: ast.AST) -> list[ast.expr]:
    """Return the expressions whose truth ``node`` tests."""
    match node:
        case ast.If() | ast.While() | ast.IfExp() | ast.Assert():
            return [node.test]
        case ast.UnaryOp(op=ast.Not(), operand=test) | ast.Call(func=ast.Name(id="bool"), args=[test]):
            return [test]
        case ast.Call(func=ast.Name(id="any" | "all"), args=[ast.GeneratorExp(elt=test) | ast.ListComp(elt=test)]):
            return [test]
        case ast.BoolOp():
            return node.values[:-1]
        case ast.ListComp() | ast.SetComp() | ast.DictComp() | ast.GeneratorExp():
            return [test for loop in node.generators for test in loop.ifs]
    return []


def _operands(test: ast.expr) -> list[ast.expr]:
    return [one for value in test.values for one in _operands(value)] if isinstance(test, ast.BoolOp) else [test]


def _results(function: ast.FunctionDef | ast.AsyncFunctionDef) -> list[ast.expr | None]:
    returned = [node.value for node in ast.walk(function) if isinstance(node, ast.Return)]
    return returned if isinstance(function.body[-1], ast.Return) else [None]


def _assignments(scope: ast.AST, variable: str) -> Iterator[ast.expr | None]:
    """Yield each value that ``scope`` assigns to a variable, or None where the source does not show the value."""
    values: dict[ast.AST, ast.expr | None] = {}
    for node in ast.walk(scope):  # an assignment comes before its target
        match node:
            case ast.Assign(targets=[target]) | ast.AnnAssign(target=target) | ast.NamedExpr(target=target):
                values[target] = node.value
            case ast.Name(id=name, ctx=ast.Store()) | ast.arg(arg=name) if name == variable:
                yield values.get(node)
            case ast.Global(names=names) | ast.Nonlocal(names=names) if variable in names:
                yield None
