"""Reads the deliberate breaks that ``breaks.toml`` lists."""

from __future__ import annotations

import tomllib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from tests.released.releases import PLACE


@dataclass(frozen=True, slots=True)
class Edit:
    file: str
    old: str
    new: str


@dataclass(frozen=True, slots=True)
class Break:
    upgrade: str
    names: Sequence[str] = ()
    openapi: Sequence[str] = ()
    edits: Sequence[Edit] = ()


BREAKS = [
    Break(**entry | {"edits": [Edit(**edit) for edit in entry.get("edits", ())]})
    for entry in tomllib.loads((PLACE / "breaks.toml").read_text(encoding="utf-8")).get("break", ())
]


def assert_listed(found: Iterable[str], listed: Iterable[str]) -> None:
    """Fail unless the breaks that a test has found are exactly those that are listed."""
    found, listed = set(found), set(listed)
    problems = [f"restore this, or list it in tests/released/breaks.toml: {line}" for line in sorted(found - listed)]
    problems += [f"this works, so remove it from tests/released/breaks.toml: {line}" for line in sorted(listed - found)]
    assert not problems, "\n".join(problems)
