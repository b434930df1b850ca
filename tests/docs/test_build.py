"""`make docs`: the pages build without a warning, and every page can be reached from the first."""

from __future__ import annotations

import inspect
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from sphinx.util.inventory import InventoryFile

import tauraft
from tests.docs.pages import DOCS, PAGES, ROOT, load_extension

pytestmark = pytest.mark.untimed

IN_DOCS = [page for page in PAGES if DOCS in page.parents]


@pytest.mark.slow
def test_the_pages_build_without_a_warning(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-m", "sphinx", "-W", "--keep-going", "-q", "-b", "html", "-d", str(tmp_path / "doctrees"),
         str(DOCS), str(tmp_path / "html")],
        capture_output=True, text=True, check=False, cwd=ROOT,
        env={**os.environ, "PYTHONPATH": os.pathsep.join(map(str, (ROOT, ROOT / "plugins", ROOT / "primitives", ROOT / "integrations")))},
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    built = tmp_path / "html"
    assert {page.relative_to(DOCS) for page in IN_DOCS} == {
        page.relative_to(built).with_suffix(".md")
        for page in built.rglob("*.html")
        if page.name not in ("genindex.html", "search.html")
    }
    check_every_public_name_has_an_anchor(built)
    check_the_search_omits_the_internals(built)
    check_the_description_of_lock(built)
    api = "".join(text_of(page) for page in built.glob("reference/api/*.html")).replace("\n", "")
    exported = [name for room in tauraft._EXPORTS.values() for name in room]
    missing = [name for name in exported if not name.startswith("Async") and name not in api]
    assert not missing and "acquire(timeout: float | timedelta | None = None" in api and "check_fsm" in api
    for entry in ("Enqueue(", "Resync(", "acquire_hold(", "TauraftBackend(", "Name = Annotated[", "PAGE_BYTES = "):
        assert entry in api
    assert " at 0x" not in api
    assert "backup_url: str | os.PathLike[str] | None" in api and "health: Literal[" in api
    changelog = (built / "reference/changelog.html").read_text(encoding="utf-8")
    assert "Safety fixes" in changelog and 'href="guarantees.html#after-a-loss"' in changelog
    assert "tauraft lock break" in text_of(built / "reference/cli.html")
    views = text_of(built / "reference/sql.html")
    assert "tauraft_locks_holds" in views and "queue_items" in views


def check_every_public_name_has_an_anchor(built: Path) -> None:
    names = load_extension("api_names")
    expected = {*names.public(), "tauraft.AsyncClient.lock", "tauraft.Term.check", "tauraft.Entry.value"}
    for name, value in names.public().items():
        if inspect.isclass(value):
            expected |= {f"{name}.{method}" for method in names.methods(value)}
    inventory = InventoryFile.loads((built / "objects.inv").read_bytes(), uri="").data
    links = {name: item.uri for kind in inventory if kind.startswith("py:") for name, item in inventory[kind].items()}
    anchors = {
        f"reference/api/{page.name}#{anchor}"
        for page in built.glob("reference/api/*.html")
        for anchor in re.findall(r' id="([^"]+)"', page.read_text(encoding="utf-8"))
    }
    missing = sorted(name for name in expected if links.get(name) not in anchors)
    assert missing == [], "add these names to a page in docs/reference/api"


def check_the_description_of_lock(built: Path) -> None:
    page = (built / "reference/api/locks.html").read_text(encoding="utf-8")
    signature, _, text = page.partition('id="tauraft.Lock"')[2].partition("</dt>")
    introduction = text.partition("<dl")[0]
    assert "holder" not in signature
    assert 'href="cluster.html#tauraft.Cluster.lock"' in introduction
    assert 'href="errors.html#tauraft.LockLost"' in introduction


def check_the_search_omits_the_internals(built: Path) -> None:
    script = (built / "searchindex.js").read_text(encoding="utf-8")
    index = json.loads(script.removeprefix("Search.setIndex(").removesuffix(")"))
    folders = {index["docnames"][page].partition("/")[0] for page in index["terms"]["leader"]}
    assert "operations" in folders and "internals" not in folders


def text_of(page: Path) -> str:
    return re.sub(r"<[^>]+>", "", page.read_text(encoding="utf-8"))
