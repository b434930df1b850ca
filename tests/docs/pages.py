"""Provides the documentation tests with the list of pages, and with parsers for fences, sections and tables."""

from __future__ import annotations

import importlib.util
import re
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType

ROOT = Path(__file__).parent.parent.parent
DOCS = ROOT / "docs"
PAGES = sorted(
    [
        *ROOT.glob("*.md"),
        *ROOT.glob("tests/*.md"),
        *ROOT.glob("benchmarks/*.md"),
        *(page for page in DOCS.rglob("*.md") if "_build" not in page.parts),
    ]
)

_FENCE = re.compile(
    r"(?:^ *<!-- (?P<mark>[a-z]+)(?:: (?P<note>[^>]*))? -->\n)?"
    r"^(?P<indent> *)```(?P<language>\w+)\n(?P<text>.*?)^(?P=indent)```$",
    flags=re.DOTALL | re.MULTILINE,
)


@dataclass(frozen=True, slots=True)
class Snippet:
    """A fenced code block of a page.

    ``mark`` and ``note`` come from a comment directly above the fence, as in ``<!-- typed: needs three hosts -->``.
    """

    page: Path
    line: int
    language: str
    text: str
    mark: str = ""
    note: str = ""

    @property
    def where(self) -> str:
        return f"{named(self.page)}:{self.line}"


def named(page: Path) -> str:
    return str(page.relative_to(ROOT))


def on_each(pages: Sequence[Path]) -> Callable[[Callable[[Path], None]], Callable[[], None]]:
    """Turn a check of one page into a single test, which reports every page that fails.

    Most checks take less time than pytest would need to run them as a test of their own for each page.
    """

    def decorate(check: Callable[[Path], None]) -> Callable[[], None]:
        def test() -> None:
            failures = []
            for page in pages:
                try:
                    check(page)
                except Exception as failure:
                    failure.add_note(f"in {named(page)}")
                    failures.append(failure)
            if failures:
                raise ExceptionGroup("some pages fail the check", failures)

        return test

    return decorate


def safety_rules() -> list[tuple[int, str, Path]]:
    """Return the number, the title and the page of each safety rule, in the order of the numbers."""
    return sorted(
        (int(number), title, page)
        for page in PAGES
        for number, title in re.findall(r"^#+ SAFETY (\d+): (.+)$", page.read_text(encoding="utf-8"), re.MULTILINE)
    )


def snippets(page: Path, *languages: str) -> list[Snippet]:
    text = page.read_text(encoding="utf-8")
    return [
        Snippet(
            page,
            text.count("\n", 0, found.start("text")),
            found["language"],
            re.sub(rf"(?m)^{found['indent']}", "", found["text"]),  # a fence in a list item is indented
            found["mark"] or "",
            found["note"] or "",
        )
        for found in _FENCE.finditer(text)
        if found["language"] in languages
    ]


def section(page: Path, title: str) -> str:
    """Return the text below a heading, up to the next heading of the same or a higher level."""
    text = page.read_text(encoding="utf-8")
    found = re.search(rf"^(#+) {re.escape(title)}$", text, flags=re.MULTILINE)
    assert found is not None, f"{named(page)} has no section {title!r}"
    rest = text[found.end() :]
    end = re.search(rf"^#{{1,{len(found[1])}}} ", rest, flags=re.MULTILINE)
    return rest if end is None else rest[: end.start()]


def table(text: str) -> list[list[str]]:
    """Return the cells of the Markdown table in ``text``, without the header row."""
    rows = [[cell.strip() for cell in row.strip("|").split("|")] for row in re.findall(r"^\|.*\|$", text, re.MULTILINE)]
    return rows[2:]


def load_extension(name: str = "reference") -> ModuleType:
    """Import a module from docs/_ext, which is not a package."""
    spec = importlib.util.spec_from_file_location(f"tauraft_docs_{name}", DOCS / "_ext" / f"{name}.py")
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules[spec.name] = module  # dataclasses look up their module in sys.modules
    spec.loader.exec_module(module)
    return module
