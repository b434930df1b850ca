"""Decides which existing objects a top-level statement may change while its module is imported.

``PRICES["gold"] = 3``, ``PRICES.update(...)``, ``register_type(Money, ...)`` and a decorator that registers a function
bind no name that a state machine reads, but they are part of its code. A statement that merely mentions a used name,
such as ``connect(PASSWORD, TIMEOUT)``, is not.
"""

from __future__ import annotations

import ast
from collections.abc import Iterable, Iterator
from typing import Final

from tauraft.testing.released.aliases import Aliases, Change
from tauraft.testing.released.modules import Hop, Module, Modules, header_of
from tauraft.testing.released.references import Scope, last_name, parameters_of, scope_of, updated_keys

_MUTATORS: Final = frozenset(
    {"add", "append", "clear", "discard", "extend", "insert", "pop", "popitem", "register", "remove", "setdefault"}
)
_CHANGE_FIRST_ARGUMENT: Final = frozenset({"setattr", "delattr", "heapify", "heappush", "insort", "next", "shuffle"})
_LOGGING: Final = frozenset(
    {"addHandler", "critical", "debug", "error", "exception", "info", "log", "setLevel", "warning"}
)
_PARAMETER: Final = Hop("", "", ())  # among a function's changes, this stands for any of its arguments


class Effects:
    """Follows calls into the project's functions, and remembers what each of them changes."""

    def __init__(self, modules: Modules) -> None:
        self._modules = modules
        self._by_function: dict[ast.stmt, list[Hop]] = {}

    def of(self, module: Module, statement: ast.stmt) -> list[Hop]:
        """Return the global objects that ``statement`` may change, each with the path of the changed part."""
        if isinstance(statement, ast.Import | ast.ImportFrom):
            return []
        return [one for one in self._changes(module, _run_at_once(header_of(statement)), None) if one != _PARAMETER]

    def _changes(self, module: Module, nodes: Iterable[ast.AST], function: ast.FunctionDef | None) -> Iterator[Hop]:
        scope: Scope = scope_of(function) if function else {}
        parameters = [one.arg for one in parameters_of(function)] if function else []
        nodes = list(nodes)
        aliases = Aliases(self._modules, module, nodes, scope)

        def changed(node: ast.expr, *, is_registration: bool = False) -> Iterator[Hop]:
            change = Change.of(node)
            if any(one.name in parameters for one in aliases.local(change)):
                yield _PARAMETER
            yield from (hop for hop in aliases.hops(change) if is_registration or self._modules.get(hop.module))

        def called(callee: ast.expr, arguments: list[ast.expr], methods: tuple[str, ...]) -> Iterator[Hop]:
            name, path, _ = Change.of(callee)
            if not name or scope.get(name) is not None:
                return
            for home, definition, rest in self._modules.definitions(module, name, path):
                if isinstance(definition, ast.ClassDef):
                    bodies = [one for one in definition.body if getattr(one, "name", "") in (rest or methods)]
                else:
                    bodies = [] if rest else [definition]
                for hop in (hop for body in bodies for hop in self._of_function(home, body)):
                    if hop != _PARAMETER:
                        yield hop
                    elif not isinstance(definition, ast.ClassDef) or methods == ("__init_subclass__",):
                        yield from (one for argument in arguments for one in changed(argument))

        for node in nodes:
            match node:
                case ast.Attribute(ctx=ast.Store() | ast.Del()) | ast.Subscript(ctx=ast.Store() | ast.Del()):
                    yield from changed(node)
                case ast.Name(name, ast.Store()) if scope.get(name, ()) is None:
                    yield Hop(module.name, name, ())
                case ast.AugAssign(ast.Name(name), value=operand):
                    hops = changed(ast.Name(name, ast.Load()))
                    yield from (hop for hop in hops if aliases.changes_in_place(hop, operand))
                case ast.Expr(ast.Call(ast.Attribute(receiver, method)) as call) if method not in _LOGGING:
                    keys = updated_keys(call)
                    for hop in changed(receiver):
                        yield from [hop._replace(path=(key,)) for key in keys if aliases.is_dict(hop)] or [hop]
                case ast.Call(callee, arguments, keywords):
                    arguments = [*arguments, *(one.value for one in keywords)]
                    if isinstance(callee, ast.Attribute) and callee.attr in _MUTATORS:
                        yield from changed(callee.value)
                    if arguments and last_name(callee) in (*_CHANGE_FIRST_ARGUMENT, "register_type"):
                        yield from changed(arguments[0], is_registration=last_name(callee) == "register_type")
                    yield from called(callee, arguments, ("__init__", "__post_init__"))
                case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
                    for decorator in node.decorator_list:
                        callee = decorator.func if isinstance(decorator, ast.Call) else decorator
                        yield from changed(callee.value) if isinstance(callee, ast.Attribute) else ()
                        yield from called(callee, [], ("__init__", "__call__"))
                    for base in getattr(node, "bases", ()):
                        yield from called(base, [base], ("__init_subclass__",))

    def _of_function(self, module: Module, function: ast.stmt) -> list[Hop]:
        if isinstance(function, ast.FunctionDef) and function not in self._by_function:
            self._by_function[function] = []  # ends a recursion
            nodes = (node for statement in function.body for node in ast.walk(statement))
            self._by_function[function] = list(dict.fromkeys(self._changes(module, nodes, function)))
        return self._by_function.get(function, [])


def _run_at_once(nodes: list[ast.AST]) -> Iterator[ast.AST]:
    """Yield ``nodes`` and their descendants, apart from the bodies of functions."""
    for node in nodes:
        yield node
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            nodes += node.decorator_list
        elif not isinstance(node, ast.Lambda | ast.Name | ast.Constant):
            nodes += ast.iter_child_nodes(node)
