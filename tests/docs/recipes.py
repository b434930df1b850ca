"""Loads a recipe from the manual as a module, either as printed or with its remedy taken out."""

from __future__ import annotations

from types import ModuleType
from typing import Any

from tests.docs.pages import DOCS, snippets


def recipe_text(page: str, containing: str) -> str:
    """Return the only Python block of ``page`` that contains this text."""
    (snippet,) = [one for one in snippets(DOCS / page, "python") if containing in one.text]
    return snippet.text


def load_recipe(page: str, containing: str, *, replacing: tuple[str, str] | None = None, **names: object) -> Any:
    """Run that block in a new module that has ``names``. ``replacing`` is a piece of its text, and a substitute."""
    text = recipe_text(page, containing)
    if replacing is not None:
        assert text.count(replacing[0]) == 1
        text = text.replace(*replacing)
    module = ModuleType("recipe")
    vars(module).update(names)
    exec(compile(text, page, "exec", dont_inherit=True), vars(module))
    return module
