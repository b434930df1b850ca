"""Finds the strings in recorded code whose names suggest that they should not be committed or printed."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from typing import Final

from tauraft.testing.released.record import Record

_SUSPECT: Final = re.compile(r"password|secret|token|api[_-]?key", re.IGNORECASE)


def secrets_in(record: Record) -> list[tuple[str, str | bytes]]:
    """Return each name or key that looks like that of a secret, with the string that the code assigns to it."""
    return [
        (name, value.value)
        for text in record.files.values()
        for node in ast.walk(ast.parse(text))
        for name, value in _named_values(node)
        if isinstance(value, ast.Constant) and isinstance(value.value, str | bytes) and value.value
        if _SUSPECT.search(name)
    ]


def _named_values(node: ast.AST) -> Iterator[tuple[str, ast.expr | None]]:
    match node:
        case ast.Assign(targets, value):
            yield from ((_name_of(one), value) for one in targets)
        case ast.AnnAssign(target):
            yield _name_of(target), node.value
        case ast.Dict(keys, values):
            yield from zip(map(_name_of, keys), values, strict=True)
        case ast.keyword(str() as name, value):
            yield name, value


def _name_of(node: ast.expr | None) -> str:
    match node:
        case ast.Name(name) | ast.Attribute(attr=name) | ast.Constant(str() as name):
            return name
        case ast.Subscript(slice=key):
            return _name_of(key)
    return ""
