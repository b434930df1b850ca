"""The directive ``api-module``, which describes a public module and all its names, so that no page has to list them."""

from __future__ import annotations

import inspect
from typing import Any

from api_names import public, synonyms
from docutils import nodes
from sphinx.application import Sphinx
from sphinx.util.docutils import SphinxDirective


def _names(module: str) -> list[str]:
    """Return the full name of each object of ``module`` that no other entry describes.

    An async twin is described under its blocking name. An object that several modules export is described under
    ``tauraft`` if it has a name there, and otherwise under the module that defines it. If that module is private, the
    first name in alphabetical order is used.
    """
    covered = {
        other
        for name, value in public().items()
        for other in synonyms(name)
        if other != name
        and other.count(".") > 1
        and (public()[other] is not value or name.rpartition(".")[0] in ("tauraft", getattr(value, "__module__", "")))
    }
    first = {id(public()[name]): name for name in sorted(public().keys() - covered, reverse=True)}
    covered |= {name for name, value in public().items() if inspect.isfunction(value) and first.get(id(value)) != name}
    return sorted(name for name in public() if name.rpartition(".")[0] == module and name not in covered)


def _kind(value: Any) -> str:
    if inspect.isclass(value):
        return "exception" if issubclass(value, BaseException) else "class"
    return "function" if inspect.isfunction(value) else "data"


class ApiModule(SphinxDirective):
    """Use this in an ``eval-rst`` block. The arguments after the module are the names that come first."""

    required_arguments = 1
    optional_arguments = 1
    final_argument_whitespace = True

    def run(self) -> list[nodes.Node]:
        module, *first = " ".join(self.arguments).split()
        names = dict.fromkeys([*(f"{module}.{name}" for name in first), *_names(module)])
        lines = [f".. automodule:: {module}", "   :no-members:", "   :no-inherited-members:"]
        lines += [f".. auto{_kind(public()[name])}:: {name}" for name in names]
        return self.parse_text_to_nodes("\n".join(lines))


def setup(app: Sphinx) -> dict[str, Any]:
    app.add_directive("api-module", ApiModule)
    return {"version": "1", "parallel_read_safe": True}
