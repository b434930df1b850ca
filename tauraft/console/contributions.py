"""Collects the pages and plots that plugins add to the console. A failing plugin is reported and left out."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from tauraft.console.own_pages import OVERVIEW, SQL, TABLES
from tauraft.console.page import ConsolePage
from tauraft.errors import InvalidOption, TauraftError
from tauraft.hookspecs.plugin_finder import call_each, list_of

OTHER_ROUTES: Final = ("enter", "files", "leave", "live")


def pages_of(plugins: Sequence[object], on_error: Callable[[TauraftError], object]) -> dict[str, ConsolePage]:
    """Return all pages by name, in the order of the menu. If two pages have the same name, the first is kept."""
    taken = {*OTHER_ROUTES, OVERVIEW.name, TABLES.name, SQL.name}
    added: list[ConsolePage] = []
    for plugin, pages in call_each("tauraft_console_pages", _checked_pages, on_error, plugins):
        for page in pages:
            if page.name in taken:
                why = f"{plugin} adds the page {page.name!r}, but that name is taken; rename the page"
                on_error(InvalidOption(why, option="plugins"))
            else:
                taken.add(page.name)
                added.append(page)
    added.sort(key=lambda page: ("." in page.name, page.title))
    return {page.name: page for page in (OVERVIEW, *added, TABLES, SQL)}


def plotted_metrics_of(plugins: Sequence[object], on_error: Callable[[TauraftError], object]) -> list[str]:
    """Return the names of the metrics that plugins want the console to keep."""
    found = call_each("tauraft_plotted_metrics", lambda hook: list_of(str, hook()), on_error, plugins)
    return [name for _, names in found for name in names]


def _checked_pages(tauraft_console_pages: Callable[[], Any]) -> list[ConsolePage]:
    """Call a plugin's hook, and check the types of the page fields that the menu and other shared parts use."""
    pages = list_of(ConsolePage, tauraft_console_pages())
    for page in pages:
        for field, kind in (("name", str), ("title", str), ("actions", Mapping)):
            value = getattr(page, field)
            if not isinstance(value, kind):
                raise TypeError(f"a page's {field} must be a {kind.__name__}, got {type(value).__name__}")
    return pages
