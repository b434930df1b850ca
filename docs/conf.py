"""Sphinx's configuration: `make docs` builds the pages, and any warning is an error."""

from __future__ import annotations

import sys
from pathlib import Path

from pygments.lexers.special import TextLexer
from sphinx.highlighting import lexers

HERE = Path(__file__).parent
sys.path[:0] = [str(HERE / "_ext"), str(HERE.parent)]  # the API reference imports ``tools``

project = "tauraft"
copyright = "the tauraft authors"  # Sphinx requires this name
extensions = [
    "myst_parser",
    "sphinx.ext.autodoc",
    "api_links",
    "api_modules",
    "api_text",
    "changelog",
    "reference",
    "road",
    "search",
]
source_suffix = {".md": "markdown"}
exclude_patterns = ["_build", "_ext"]
myst_heading_anchors = 4
pygments_style = "friendly"
lexers["haproxy"] = TextLexer()  # Pygments does not know this language

nitpicky = True  # a reference to a name that the API pages lack is a warning
default_role = "literal"  # docstrings put commands between single backticks
autodoc_default_options = {"members": True, "undoc-members": True, "inherited-members": True, "no-value": True}
autodoc_member_order = "bysource"
autodoc_docstring_signature = False
autodoc_typehints = "none"  # api_text supplies them
maximum_signature_line_length = 100
toc_object_entries_show_parents = "hide"

html_theme = "furo"
html_title = "tauraft"
html_copy_source = False
html_show_sphinx = False
html_domain_indices = False
