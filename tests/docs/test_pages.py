"""Tests that the links in the pages resolve, that their commands exist, and that their Python code compiles."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

import pytest
from packaging.version import Version

from tests.docs.pages import DOCS, PAGES, ROOT, named, on_each, section, table


def fenced(page: Path, language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```", page.read_text(encoding="utf-8"), flags=re.DOTALL | re.MULTILINE)


@on_each(PAGES)
def test_links_point_to_existing_files(page: Path) -> None:
    links = re.findall(r"\]\((?!https?:|#|mailto:)([^)#\s]+)", page.read_text(encoding="utf-8"))
    assert [link for link in links if not (page.parent / link).exists()] == []


def anchors(page: Path) -> set[str]:
    """Return the anchors of a page's headings, as both MyST and GitHub derive them."""
    text = re.sub(r"^```.*?^```$", "", page.read_text(encoding="utf-8"), flags=re.DOTALL | re.MULTILINE)
    headings = re.findall(r"^#+ (.+)$", text, flags=re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


@on_each(PAGES)
def test_links_point_to_existing_headings(page: Path) -> None:
    links = re.findall(r"\]\(((?:[\w./-]+\.md)?)#([^)\s]+)\)", page.read_text(encoding="utf-8"))
    assert [
        f"{file}#{anchor}" for file, anchor in links if anchor not in anchors(page.parent / file if file else page)
    ] == []


@on_each(PAGES)
def test_python_snippets_compile(page: Path) -> None:
    for snippet in fenced(page, "python"):
        compile(snippet, named(page), "exec")


@on_each(PAGES)
def test_every_make_target_named_exists(page: Path) -> None:
    makefile = (ROOT / "Makefile").read_text(encoding="utf-8")
    targets = set(re.findall(r"^([a-z0-9-]+):", makefile, flags=re.MULTILINE))
    commands = "\n".join(fenced(page, "console"))
    assert set(re.findall(r"^\$ make ([a-z0-9-]+)", commands, flags=re.MULTILINE)) <= targets


@on_each([page for page in PAGES if DOCS in page.parents])
def test_a_page_has_one_title(page: Path) -> None:
    text = re.sub(r"^```.*?^```$", "", page.read_text(encoding="utf-8"), flags=re.DOTALL | re.MULTILINE)
    assert len(re.findall(r"^# ", text, flags=re.MULTILINE)) == 1


def test_pages_for_users_name_releases_by_their_version_numbers() -> None:
    contributing = ROOT / "CONTRIBUTING.md"
    commits = [commit.strip("`") for _, commit, _ in table(section(contributing, "Releases"))]
    for_users = [page for page in PAGES if page != contributing and DOCS / "internals" not in page.parents]
    assert commits
    assert [(named(page), one) for page in for_users for one in commits if one in page.read_text("utf-8")] == []


def test_the_releases_are_the_same_in_the_changelog_the_fixtures_and_the_package_version() -> None:
    releases = table(section(ROOT / "CONTRIBUTING.md", "Releases"))
    recorded = {path.parent.name for path in (ROOT / "tests" / "released").glob("*/surface.txt")}
    assert recorded <= {commit.strip("`") for _, commit, _ in releases}

    package = Version(tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]["version"])
    assert package > Version(releases[0][0])  # a release enters the table in the commit after it

    changelog = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")
    newest = "Unreleased" if package.is_devrelease else str(package)
    assert re.findall(r"^## (\S+)", changelog, flags=re.MULTILINE) == [newest, *(row[0] for row in releases)]


@pytest.mark.parametrize("name", ["start/install.md", "operations/updating.md"])
def test_the_manual_names_the_package_version(name: str) -> None:
    version = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]["version"]
    text = (DOCS / name).read_text(encoding="utf-8")
    assert re.findall(r"This manual describes tauraft ([\w.]*\w)", text) == [version]
