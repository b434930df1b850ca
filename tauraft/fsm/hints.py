"""Fast replacements for ``typing.get_type_hints`` and ``inspect.signature``.

``typing.get_type_hints`` evaluates every annotation of a class and of its bases, which for a state machine includes all
those of ``FSM``. Together with ``inspect.signature``, that would take a tenth of a node's startup time.
"""

from __future__ import annotations

import builtins
import inspect
import sys
import typing
from functools import lru_cache
from types import CodeType
from typing import Any


def hint_of(kind: type, name: str) -> Any:
    """Return ``typing.get_type_hints(kind)[name]`` without evaluating the class's other annotations."""
    owner = next(one for one in kind.__mro__ if name in vars(one).get("__annotations__", ()))
    hint = vars(owner)["__annotations__"][name]
    known = vars(sys.modules[owner.__module__])
    if parameters := vars(owner).get("__type_params__"):  # of ``class Box[T]``, since Python 3.12
        known = known | {parameter.__name__: parameter for parameter in parameters}
    if type(hint) is str:
        # Most annotations are a single class name. Look it up in the module, then the class, then the builtins.
        found = known.get(hint) or (None if hint in vars(owner) else vars(builtins).get(hint))
        if isinstance(found, type):
            return found
        if "'" not in hint and '"' not in hint:
            found = eval(_compiled(hint), dict(vars(owner)), known)
            if typing.get_origin(found) is typing.Annotated:
                found = found.__origin__
            if _is_finished(found):
                return found
    alone = type(owner.__name__, (), {"__annotations__": {name: hint}})
    return typing.get_type_hints(alone, dict(vars(owner)), known)[name]


@lru_cache(maxsize=256)
def _compiled(hint: str) -> CodeType:
    return compile(hint, "<string>", "eval")


def _is_finished(hint: Any) -> bool:
    """Return whether a type hint consists only of classes, with no forward references or ``Annotated`` metadata."""
    if isinstance(hint, type) or hint is Ellipsis:
        return True
    parts = getattr(hint, "__args__", ())
    return bool(parts) and not hasattr(hint, "__metadata__") and all(map(_is_finished, parts))


def parameters_of(function: Any) -> tuple[str, ...]:
    code = getattr(function, "__code__", None)
    if (
        code is None
        or code.co_flags & (inspect.CO_VARARGS | inspect.CO_VARKEYWORDS)
        or not vars(function).keys().isdisjoint(("__wrapped__", "__signature__"))
    ):
        return tuple(inspect.signature(function).parameters)
    names: tuple[str, ...] = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
    return names


def is_generated(kind: type, method: str, *, may_inherit: bool = False) -> bool:
    """Check whether ``dataclass`` generated this method of the class. Generated code has no source file."""
    is_there = may_inherit or method in vars(kind)
    code = getattr(getattr(kind, method), "__code__", None) if is_there else None
    return code is not None and code.co_filename == "<string>"


def is_alias(hint: Any) -> bool:
    """Check whether ``hint`` was made by a ``type`` statement, or by its backport in ``typing_extensions``."""
    return type(hint).__name__ == "TypeAliasType"
