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
extensions = ["myst_parser", "changelog", "reference", "road"]
source_suffix = {".md": "markdown"}
exclude_patterns = ["_build", "_ext"]
myst_heading_anchors = 4
pygments_style = "friendly"
lexers["haproxy"] = TextLexer()  # Pygments does not know this language

html_theme = "furo"
html_title = "tauraft"
html_copy_source = False
html_show_sphinx = False
