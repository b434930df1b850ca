"""Finds the imports of a source file that reach beyond the public interface, which ``tools/surface.py`` lists."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path

import tauraft
from tools.surface import MODULES


def private_imports(file: Path, *, own: tuple[str, ...] = ()) -> Iterator[str]:
    """Yield a line for each name that ``file`` imports from our packages, other than ``own``, and that is not public."""
    for node in ast.walk(ast.parse(file.read_text(encoding="utf-8"))):
        if isinstance(node, ast.Import):
            imported = [(alias.name, "") for alias in node.names]
        elif isinstance(node, ast.ImportFrom) and not node.level:
            imported = [(node.module or "", alias.name) for alias in node.names]
        else:
            continue
        for module, name in imported:
            if module.startswith("tauraft") and not module.startswith(own) and not _is_public(module, name):
                yield f"{file}:{node.lineno}: {module} {name}"


def _is_public(module: str, name: str) -> bool:
    if module not in MODULES:
        return False
    if not name:
        return True
    if module == "tauraft":
        return name in tauraft._MODULE_OF or f"tauraft.{name}" in MODULES
    listed = MODULES[module] or getattr(import_module(module), "__all__", None)
    return not name.startswith("_") if listed is None else name in listed
