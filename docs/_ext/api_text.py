"""Tells autodoc which members to show, and adapts signatures and docstrings, which are written for ``help()``."""

from __future__ import annotations

import inspect
import re
import sys
from enum import Enum
from typing import Any, Literal, get_origin

from api_names import called, definitions, methods, public, shared_with_cluster, twin
from api_origins import has_private_constructor, origin
from docutils import nodes
from sphinx.application import Sphinx
from sphinx.ext.napoleon import Config
from sphinx.ext.napoleon.docstring import GoogleDocstring


def _skip_member(app: Sphinx, what: str, name: str, value: Any, *_: Any) -> bool:
    """Show only methods and the values of enumerations. The docstring of a class describes its attributes."""
    owner = f"{app.env.current_document.autodoc_module}.{app.env.current_document.autodoc_class}"
    return not isinstance(value, Enum) and (name not in methods(public()[owner]) or name in shared_with_cluster(owner))


class _Unquoted(str):
    """A string that a signature displays without quotes."""

    __slots__ = ()

    def __repr__(self) -> str:
        return str(self)


def _as_shown(annotation: str, owner: Any) -> _Unquoted:
    """Spell out each private alias of a ``Literal``, because a reader could not look up its values."""
    names = vars(sys.modules[owner.__module__])

    def spell_out(word: re.Match[str]) -> str:
        alias = names.get(word[0])
        is_private_literal = get_origin(alias) is Literal and not called(word[0])
        return repr(alias).removeprefix("typing.") if is_private_literal else word[0]

    return _Unquoted(re.sub(r"\w+", spell_out, annotation))


def _signature(
    app: Sphinx, what: str, name: str, value: Any, options: Any, found: str | None, *_: Any
) -> tuple[str, str] | None:
    """Show annotations as the source spells them, because autodoc would expand each type alias."""
    if found is None or what not in ("class", "exception", "function", "method"):
        return None
    if has_private_constructor(name):
        return "", ""
    try:
        signature = inspect.signature(value)
    except TypeError, ValueError:
        return None
    shown = [
        one.replace(
            annotation=_as_shown(one.annotation, value) if isinstance(one.annotation, str) else one.annotation,
            # The ``repr`` of a function or a sentinel is not Python, so Sphinx could not parse the signature.
            default=_Unquoted("...") if one.default is not one.empty and "<" in repr(one.default) else one.default,
        )
        for one in signature.parameters.values()
        if one.name not in ("self", "cls") and not (one.name.startswith("_") and one.kind is one.KEYWORD_ONLY)
    ]
    returned = signature.return_annotation
    return str(inspect.Signature(shown)), returned if isinstance(returned, str) and not inspect.isclass(value) else ""


def _docstring(app: Sphinx, what: str, name: str, value: Any, options: Any, lines: list[str]) -> None:
    text = inspect.cleandoc(value.__doc__ or "") if what != "attribute" else ""
    module, _, short = name.rpartition(".")
    if what == "data":
        source = definitions(sys.modules[module]).get(short) or repr(value).replace("typing.", "")
        if " at 0x" not in source:  # otherwise it is an object with a docstring of its own, such as a decorator
            text = f"    {short} = {source}"
    elif text.startswith(f"{short}("):  # ``dataclass`` generated this docstring
        text = ""
    blocks = [block if block.startswith("    ") else _link_exceptions(block, name) for block in _as_rst(text)]
    if sentence := origin(name):
        blocks.insert(1, sentence)
    if what in ("class", "exception"):
        blocks += _relatives(name, value)
    lines[:] = [*"\n\n".join(blocks).splitlines(), ""]


def _as_rst(text: str) -> list[str]:
    """Split a docstring into blocks, mark the indented ones as code, and convert sections such as ``Args:``."""
    blocks: list[str] = []
    for block in text.split("\n\n"):
        if block.startswith("    ") and not (blocks and blocks[-1].startswith("    ")):
            blocks.append(".. code-block:: default")
        elif block.startswith(("Args:", "Attributes:", "Raises:", "Returns:")):
            blocks.append(str(GoogleDocstring(block, Config(napoleon_use_ivar=True))))
            continue
        blocks.append(block[:-1] if block.endswith("::") else block)
    return blocks


def _link_exceptions(block: str, described: str) -> str:
    """Turn the name of each public exception into a link, except in the description of that exception itself."""

    def link(literal: re.Match[str]) -> str:
        for name in called(literal[1].removeprefix("tauraft.")):
            kind = public()[name]
            if inspect.isclass(kind) and issubclass(kind, BaseException) and kind is not public().get(described):
                return f":py:exc:`{literal[1]} <{name}>`"
        return literal[0]

    return re.sub(r"``(.+?)``", link, block, flags=re.DOTALL)


def _relatives(name: str, kind: type) -> list[str]:
    """Return paragraphs that name the public bases of a class, its twin, and what it shares with ``Cluster``."""
    bases = []
    for base in kind.__bases__:
        if exported := [other for other in called(base.__name__) if public()[other] is base]:
            bases.append(f":py:class:`~{exported[0]}`")
        elif issubclass(base, BaseException) and not base.__module__.startswith("tauraft"):
            bases.append(f"``{base.__name__}``")
    found = [f"Bases: {', '.join(bases)}."] if bases else []
    if other := twin(name):
        found.append(f"Async twin: ``{other}``.")
    if shared := [f":py:obj:`~tauraft.Cluster.{method}`" for method in shared_with_cluster(name)]:
        found.append(f"These members are the same as in ``Cluster``: {', '.join(shared)}.")
    return found


def _drop_expanded_alias(app: Sphinx, domain: str, what: str, content: nodes.Element) -> None:
    """Remove autodoc's expansion of a type alias, which can contain memory addresses. ``_docstring`` shows its source."""
    if what == "data":
        content[:] = [node for node in content if not node.astext().startswith("alias of ")]


def setup(app: Sphinx) -> dict[str, Any]:
    app.setup_extension("sphinx.ext.autodoc")
    app.connect("autodoc-skip-member", _skip_member)
    app.connect("autodoc-process-signature", _signature)
    app.connect("autodoc-process-docstring", _docstring)
    app.connect("object-description-transform", _drop_expanded_alias)
    return {"version": "1", "parallel_read_safe": True}
