"""Reads the annotations and signatures of plugins' classes, in the same way on every supported Python."""

from __future__ import annotations

import inspect
import sys
import typing
from collections.abc import Mapping
from typing import Any

if sys.version_info >= (3, 14):
    import annotationlib

    def own_annotations(kind: type) -> Mapping[str, Any]:
        """Return the annotations of this class, without inherited ones. Unresolved forward references are allowed."""
        return annotationlib.get_annotations(kind, format=annotationlib.Format.FORWARDREF)

else:

    def own_annotations(kind: type) -> Mapping[str, Any]:
        """Return the annotations of this class, without inherited ones. Unresolved forward references are allowed."""
        return inspect.get_annotations(kind)


def hint_of(kind: type, name: str) -> Any:
    """Return ``typing.get_type_hints(kind)[name]``, even if another annotation of the class cannot be resolved."""
    owner, hint = next((one, found[name]) for one in kind.__mro__ if name in (found := own_annotations(one)))
    known = vars(sys.modules[owner.__module__])
    if parameters := vars(owner).get("__type_params__"):  # of ``class Box[T]``, since Python 3.12
        known = known | {parameter.__name__: parameter for parameter in parameters}
    alone = type(owner.__name__, (), {"__annotations__": {name: hint}})
    return typing.get_type_hints(alone, dict(vars(owner)), known)[name]


def parameters_of(function: Any) -> tuple[str, ...]:
    """Return the names of a function's parameters."""
    if sys.version_info >= (3, 14):  # where a signature would otherwise evaluate the annotations
        return tuple(inspect.signature(function, annotation_format=annotationlib.Format.STRING).parameters)
    return tuple(inspect.signature(function).parameters)


def is_generated(kind: type, method: str, *, may_inherit: bool = False) -> bool:
    """Check whether ``dataclass`` generated this method of the class. Generated code has no source file."""
    is_there = may_inherit or method in vars(kind)
    code = getattr(getattr(kind, method), "__code__", None) if is_there else None
    return code is not None and code.co_filename == "<string>"


def is_alias(hint: Any) -> bool:
    """Check whether ``hint`` was made by a ``type`` statement, or by its backport in ``typing_extensions``."""
    return type(hint).__name__ == "TypeAliasType"
