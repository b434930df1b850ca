"""Tests that the folders, functions, rules and tests that the pages for contributors name exist.

It also tests that every page that the code names exists.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from configparser import ConfigParser
from functools import cache
from pathlib import Path

import pytest

from tests.docs.pages import DOCS, PAGES, ROOT, load_extension, named, on_each, safety_rules, section, table

pytestmark = pytest.mark.untimed

INTERNALS = DOCS / "internals"
ARCHITECTURE = INTERNALS / "architecture.md"
SAFETY = INTERNALS / "safety.md"
CODE = ("tauraft", "plugins", "primitives", "integrations", "tests", "tools", "benchmarks", "examples")


def sources() -> Iterator[tuple[str, str]]:
    for folder in CODE:
        for path in sorted((ROOT / folder).rglob("*")):
            if path.suffix in (".py", ".toml", ".txt"):
                yield str(path.relative_to(ROOT)), path.read_text(encoding="utf-8")


@cache
def defined(path: Path) -> frozenset[str]:
    """Return the names of a file's top-level functions and classes, and of their methods as ``Class.method``."""
    found = set()
    for node in ast.parse(path.read_text(encoding="utf-8")).body:
        if isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
            found.add(node.name)
        if isinstance(node, ast.ClassDef):
            found |= {
                f"{node.name}.{one.name}"
                for one in node.body
                if isinstance(one, ast.FunctionDef | ast.AsyncFunctionDef)
            }
    return frozenset(found)


def test_the_listed_folders_match_the_layers_of_the_import_contract() -> None:
    contracts = ConfigParser()
    contracts.read(ROOT / ".importlinter", encoding="utf-8")
    layers = contracts["importlinter:contract:layers"]["layers"].splitlines()
    place = {name: number for number, layer in enumerate(layers) for name in re.findall(r"\w+", layer)}
    _, folders, _ = section(ARCHITECTURE, "Folders").split("\n|---", 2)
    packages = re.findall(r"^\| `(\w+)/` \|", folders, flags=re.MULTILINE)
    assert set(packages) == {name for name in place if (ROOT / "tauraft" / name / "__init__.py").exists()}
    assert packages == sorted(packages, key=place.__getitem__)


def test_the_drawing_of_the_layers_shows_the_listed_folders_in_order() -> None:
    _, folders, _ = section(ARCHITECTURE, "Folders").split("\n|---", 2)
    drawn = re.findall(r">(\w+)/<", (DOCS / "pictures/layers.svg").read_text(encoding="utf-8"))
    assert drawn and drawn == re.findall(r"^\| `(\w+)/` \|", folders, flags=re.MULTILINE)


def test_every_step_of_the_write_path_names_an_existing_function() -> None:
    (outline,) = re.findall(
        r"^```\{road\}\n(.*?)^```", ARCHITECTURE.read_text(encoding="utf-8"), re.DOTALL | re.MULTILINE
    )
    stops = load_extension("road").parse(outline.splitlines())
    steps = [step for stop in stops for step in stop.steps]
    assert len(steps) > 10 and all(step.words for step in steps)
    assert [f"{step.file}: {step.name}" for step in steps if step.name not in defined(ROOT / step.file)] == []


@pytest.mark.slow
def test_the_listed_replica_states_exist_in_the_code() -> None:
    names = {
        name
        for *_, cell in table(section(ARCHITECTURE, "States of a replica"))
        for name in re.findall(r"`(\w+)`", cell)
    }
    code = "\n".join(text for path, text in sources() if path.startswith("tauraft/"))
    assert names and {name for name in names if not re.search(rf"\b{name}\b", code)} == set()


def test_the_index_lists_every_safety_rule_in_order_and_links_to_it() -> None:
    row = r"^\| SAFETY (\d+) \| \[(.+)\]\((.+)#safety-\1-.+\) \|$"
    rows = re.findall(row, SAFETY.read_text(encoding="utf-8"), re.MULTILINE)
    assert rows and [(int(number), title, INTERNALS / page) for number, title, page in rows] == safety_rules()


def test_every_cited_safety_rule_is_on_a_safety_page() -> None:
    rules = [number for number, _, _ in safety_rules()]
    assert len(rules) == len(set(rules))
    pages = [(named(page), page.read_text(encoding="utf-8")) for page in PAGES]
    cited = {
        (path, int(number))
        for path, text in (*sources(), *pages)
        for numbers in re.findall(r"SAFETY (\d+(?:(?:,| and| to) \d+)*)", text)
        for number in re.findall(r"\d+", numbers)
    }
    assert len(cited) > 100 and {(path, number) for path, number in cited if number not in rules} == set()


@on_each(PAGES)
def test_every_file_and_test_named_exists(page: Path) -> None:
    text = page.read_text(encoding="utf-8")
    for path, test in re.findall(rf"`((?:{'|'.join(CODE)})/[\w/.-]+)(?:::(\w+))?`", text):
        assert (ROOT / path).exists(), path
        assert not test or test in defined(ROOT / path), f"{path}::{test}"


@pytest.mark.slow
def test_every_page_that_the_code_names_exists() -> None:
    named_pages = {(path, page) for path, text in sources() for page in re.findall(r"\bdocs/[\w/-]+\.md\b", text)}
    # This file names pages of earlier releases. tests/released/test_programs.py opens each of them there.
    named_pages = {(path, page) for path, page in named_pages if path != "tests/released/differences.toml"}
    assert len(named_pages) > 30 and {(path, page) for path, page in named_pages if not (ROOT / page).exists()} == set()
