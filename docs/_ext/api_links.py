"""Gives anchors to the names that share another name's description, and links the types in signatures."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Iterator
from typing import Any

from api_names import attributes, called, methods, public, shared_with_cluster, synonyms
from docutils import nodes
from sphinx import addnodes
from sphinx.application import Sphinx


def _link(app: Sphinx, doctree: nodes.document) -> None:
    domain = app.env.domains.python_domain
    for signature in list(doctree.findall(addnodes.desc_signature)):
        short, _, member = signature["fullname"].partition(".")
        owner = f"{signature['module']}.{short}"
        for name, kind in _names(owner, member, signature.parent["objtype"]):
            if name not in domain.objects:
                signature["ids"].append(name)
                domain.note_object(name, kind, name, aliased=bool(member))  # the search omits aliased names
        value = public()[owner]
        _link_types(signature, getattr(value, member) if member else value)


def _names(owner: str, member: str, kind: str) -> Iterator[tuple[str, str]]:
    """Yield the name and the kind of everything that one entry describes."""
    if member:
        sharing = [name for name in public() if owner == "tauraft.Cluster" and member in shared_with_cluster(name)]
        for name in (name for one in (owner, *sharing) for name in synonyms(one)):
            if hasattr(public()[name], member):
                yield f"{name}.{member}", kind
        return
    for name in synonyms(owner):
        yield name, kind
        if inspect.isclass(value := public()[name]):
            yield from ((f"{name}.{one}", "attribute") for one in attributes(value))
            yield from ((f"{name}.{one}", "method") for one in methods(value) if one not in methods(public()[owner]))


def _link_types(signature: addnodes.desc_signature, value: Any) -> None:
    """Link each public type, and turn the others into text, so that any unresolved reference is a real mistake.

    Several public classes have the same name, such as ``Entry``, so the module that defines ``value`` decides.
    """
    module = sys.modules.get(getattr(value, "__module__", ""))
    for reference in list(signature.findall(addnodes.pending_xref)):
        short = reference["reftarget"]
        names = called(short)
        if hasattr(module, short):
            names = [name for name in names if public()[name] is getattr(module, short)]
        if len({id(public()[name]) for name in names}) == 1:
            reference["reftarget"], reference["reftype"] = names[0], "obj"
        else:
            reference.replace_self(reference.children)


def setup(app: Sphinx) -> dict[str, Any]:
    app.connect("doctree-read", _link)
    return {"version": "1", "parallel_read_safe": True}
