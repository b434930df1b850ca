"""Keeps the pages in ``internals`` out of the search, where they would bury the pages for users."""

from __future__ import annotations

from typing import Any

from docutils import nodes
from sphinx.application import Sphinx


def _exclude_internals(app: Sphinx, doctree: nodes.document) -> None:
    if app.env.docname.startswith("internals/"):
        app.env.metadata[app.env.docname]["no-search"] = ""


def setup(app: Sphinx) -> dict[str, Any]:
    app.connect("doctree-read", _exclude_internals)
    return {"version": "1", "parallel_read_safe": True}
