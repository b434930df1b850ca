"""Tests that ``mypy --strict`` reports no errors in user code. The code is not run here.

This covers the ``snippets`` folder, the examples, and the fences that the pages mark as ``typed`` or ``file``, such as
the files of the tutorial.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.docs.pages import DOCS, PAGES, ROOT, snippets

pytestmark = pytest.mark.untimed

MARKS = ("typed", "file")
# The fences of each of these pages form one module, apart from files.
CHECKED_WHOLE = (
    "plugins/writing-a-plugin.md",
    "plugins/publishing.md",
    "plugins/custom-holds.md",
    "reference/plugin-reference.md",
    "plugins/plugin-versions.md",
)
MYPY_OPTIONS = {
    # The project's settings skip SQLAlchemy's own types, so its base class is ``Any`` here.
    "starlette.md": "# mypy: allow-subclassing-any\n",
    # Flask is not in the development environment, and tests/docs/test_servers.py runs its page.
    "flask.md": "# mypy: allow-untyped-decorators, disable-error-code=import-not-found\n",
}
PLUGIN = ROOT / "examples" / "acme_counter" / "v2" / "src"
TICKETS = ROOT / "examples" / "acme_tickets"


@pytest.mark.slow
def test_application_code_passes_mypy_strict(tmp_path: Path) -> None:
    pages = tmp_path / "pages"
    pages.mkdir()
    for page in PAGES:
        if page in [DOCS / name for name in CHECKED_WHOLE]:
            text = "\n".join(
                snippet.text for snippet in snippets(page, "python") if snippet.mark not in ("from", "file")
            )
            for snippet in snippets(page, "python"):
                if snippet.mark == "file":
                    (pages / snippet.note).write_text(snippet.text, encoding="utf-8")
            (pages / page.name.replace("-", "_")).with_suffix(".py").write_text(text, encoding="utf-8")
            continue
        for snippet in snippets(page, "python"):
            if snippet.mark in MARKS:
                name = f"{page.stem}_{snippet.line}".replace("-", "_").replace(".", "_")
                text = MYPY_OPTIONS.get(page.name, "") + snippet.text
                (pages / f"{name}.py").write_text(text, encoding="utf-8")
    assert len(list(pages.iterdir())) >= 4
    done = subprocess.run(
        [
            sys.executable,
            "-m",
            "mypy",
            "--strict",
            "--cache-dir",
            str(tmp_path / "cache"),
            str(Path(__file__).parent / "snippets"),
            *map(str, sorted((ROOT / "examples").glob("*.py"))),
            str(PLUGIN / "acme_counter"),
            str(TICKETS / "src" / "acme_tickets"),
            str(TICKETS / "tests"),
            str(pages),
        ],
        env=os.environ | {"MYPYPATH": os.pathsep.join([str(PLUGIN), str(TICKETS / "src")])},
        capture_output=True,
        text=True,
        check=False,
        cwd=ROOT,
    )
    assert done.returncode == 0, done.stdout + done.stderr
