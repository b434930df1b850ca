"""Decides which names the API reference covers, and which of them share one description."""

from __future__ import annotations

import ast
import importlib
import inspect
from functools import cache
from types import ModuleType
from typing import Any, get_origin

from sphinx.pycode import ModuleAnalyzer

import tauraft
from tools.surface import MODULES


@cache
def public() -> dict[str, Any]:
    """Return the objects that the public modules offer, by their full names."""
    found = {}
    for module_name, only in MODULES.items():
        module = importlib.import_module(module_name)
        names = only or vars(module).get("__all__") or [name for name in definitions(module) if _is_api(module, name)]
        found |= {f"{module_name}.{name}": getattr(module, name) for name in names}
    return {name: value for name, value in found.items() if not inspect.ismodule(value)}


def _is_api(module: ModuleType, name: str) -> bool:
    """Return whether ``name`` is a public class, function or type alias, as opposed to a constant or a logger."""
    if name.startswith("_"):
        return False
    value = getattr(module, name)
    return inspect.isclass(value) or inspect.isfunction(value) or get_origin(value) is not None


@cache
def definitions(module: ModuleType) -> dict[str, str]:
    """Return the names that a module defines itself. For an assignment, the value is the source of its right side."""
    found = {}
    for node in ast.parse(inspect.getsource(module)).body:
        match node:
            case ast.ClassDef(name=name) | ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name):
                found[name] = ""
            case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name), value=ast.expr()):
                found[name] = ast.unparse(node.value)
    return found


@cache
def called(short: str) -> list[str]:
    """Return the full names whose last part is ``short``."""
    return [name for name in public() if name.endswith(f".{short}")]


def twin(name: str) -> str | None:
    """Return the full name of the async twin of ``name``, if its module has one."""
    module, _, short = name.rpartition(".")
    found = f"{module}.Async{short}"
    return found if found in public() else None


def synonyms(name: str) -> list[str]:
    """Return every name under which an object or its async twin is exported."""
    same = [other for other in called(name.rpartition(".")[2]) if public()[other] is public()[name]]
    return same + (synonyms(found) if (found := twin(name)) else [])


def _own_bases(kind: type) -> list[type]:
    return [base for base in kind.__mro__ if base.__module__.startswith("tauraft")]


@cache
def methods(kind: type) -> dict[str, Any]:
    """Return the public methods and properties of a class, except those that it inherits from other libraries."""
    members = {name: member for base in reversed(_own_bases(kind)) for name, member in vars(base).items()}
    return {
        name: member
        for name, member in members.items()
        if not name.startswith("_") and (inspect.isroutine(member) or isinstance(member, property))
    }


def attributes(kind: type) -> list[str]:
    """Return the other public members of a class, including those that ``__init__`` assigns."""
    found: set[str] = set()
    for base in _own_bases(kind):
        source = ModuleAnalyzer.for_module(base.__module__)
        source.analyze()
        assigned = [name.partition(".")[2] for name in source.tagorder if name.startswith(f"{base.__name__}.")]
        found.update(vars(base), inspect.get_annotations(base), assigned)
    return sorted(name for name in found - methods(kind).keys() if not name.startswith("_"))


@cache
def shared_with_cluster(name: str) -> list[str]:
    """Return the methods that a class such as ``Client`` has in common with ``Cluster``, which describes them."""
    kind = public()[name]
    if kind is tauraft.Cluster or not inspect.isclass(kind) or tauraft.Primitives not in kind.__mro__:
        return []
    return sorted(short for short, method in methods(kind).items() if methods(tauraft.Cluster).get(short) is method)
