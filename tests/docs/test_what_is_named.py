"""Tests that the commands, options, cluster methods and files that messages, comments and pages mention exist.

It also tests that the pages give the right size for the change log.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

import tauraft
from tauraft.server.state_machine import change_log
from tauraft.testing import MemoryCluster, SimulatedCluster
from tests.docs.command_lines import why_wrong
from tests.docs.pages import PAGES, ROOT, named, snippets

pytestmark = pytest.mark.untimed

SOURCES = [
    path
    for folder in ("tauraft", "plugins", "primitives", "integrations", "examples")
    for path in sorted((ROOT / folder).rglob("*"))
    if path.suffix in (".py", ".md", ".tmpl")
]


def texts(path: Path) -> Iterator[str]:
    """Yield each string and each comment of a Python file, or the whole text of any other file.

    Adjacent string literals are yielded as one string.
    """
    source = path.read_text(encoding="utf-8")
    if path.suffix != ".py":
        yield source
        return
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield node.value
        elif isinstance(node, ast.JoinedStr):
            yield "".join(str(part.value) if isinstance(part, ast.Constant) else "X" for part in node.values)
    yield from re.findall(r"#.*", source)


def named_in(pattern: str) -> Iterator[tuple[str, str]]:
    """Yield (file, match) for each match of ``pattern`` in the pages and in the strings and comments of the code."""
    for path in [*PAGES, *SOURCES]:
        for text in texts(path):
            for found in re.findall(pattern, " ".join(text.split())):
                yield named(path), found


@pytest.mark.slow
def test_every_command_named_exists() -> None:
    lines = set(named_in(r"`tauraft (-?[a-z][^`]*)`"))
    assert len(lines) > 40
    assert [(where, line) for where, line in sorted(lines) if why_wrong(line) is not None] == []


@pytest.mark.slow
def test_every_method_of_a_cluster_named_exists() -> None:
    kinds = (tauraft.Cluster, MemoryCluster, SimulatedCluster)
    methods = set(named_in(r"\bcluster\.([a-z_]+)\("))
    assert len(methods) > 40
    assert [found for found in sorted(methods) if not any(hasattr(kind, found[1]) for kind in kinds)] == []


@pytest.mark.slow
def test_every_file_of_the_project_named_exists() -> None:
    files = [
        path.relative_to(ROOT)
        for folder in (
            "tauraft",
            "plugins",
            "primitives",
            "integrations",
            "tests",
            "tools",
            "benchmarks",
            "examples",
            "docs",
        )
        for path in (ROOT / folder).rglob("*.*")
    ]
    known = {"/".join(file.parts[start:]) for file in files for start in range(len(file.parts))}
    known |= {snippet.note for page in PAGES for snippet in snippets(page, "python") if snippet.mark == "file"}
    names = set(named_in(r"`([a-z_0-9/-]+\.py)`"))
    assert len(names) > 40
    assert [found for found in sorted(names) if found[1] not in known] == []


def test_the_documented_size_of_the_change_log_matches_the_code() -> None:
    said = {
        size
        for page in PAGES
        for size in re.findall(r"(?:last|than) (\d+) MiB of (?:them|changes)", page.read_text("utf-8"))
    }
    assert said == {str(change_log.MAX_BYTES >> 20)}


def test_the_checker_detects_unknown_commands_and_options() -> None:
    assert why_wrong("kv put K V --ttl 5") is None
    assert why_wrong("kv put K -") is None
    assert why_wrong("-n /raft/app --json lock info|list") is None
    assert why_wrong("mend") == "mend"
    assert why_wrong("kv get|set K") == "get|set"
    assert why_wrong("status --adopt") == "--adopt"
