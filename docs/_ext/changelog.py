"""Gives the page ``changelog`` the text of the repository's CHANGELOG.md.

An ``include`` directive would leave those who read the Markdown files with neither the text nor a link to it.
"""

from __future__ import annotations

from typing import Any

from sphinx.application import Sphinx


def _replace_source(app: Sphinx, page: str, source: list[str]) -> None:
    if page == "reference/changelog":
        file = app.srcdir.parent / "CHANGELOG.md"
        app.env.note_dependency(file)
        source[0] = file.read_text(encoding="utf-8").replace("](docs/", "](../")


def setup(app: Sphinx) -> dict[str, Any]:
    app.connect("source-read", _replace_source)
    return {"version": "1", "parallel_read_safe": True}
