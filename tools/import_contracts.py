"""Defines two types of contract for import-linter, which .importlinter uses.

- ``only``: the ``sources`` may directly import only the ``allowed`` modules and the standard library. Any other import
  breaks the contract, so a new module is forbidden without being listed.
- ``never``: no chain of imports, however long, may lead from ``sources`` to ``forbidden``.

Modules are given as patterns, such as ``tauraft_primitives.*.messages``, where ``*`` matches one name. A pattern
matches a module and all its submodules. If the pattern ends with ``$``, it matches only that module.

Import-linter's own ``forbidden`` contract requires every forbidden module to be named and to exist. These contracts
accept a pattern that matches nothing, so tests/project/test_import_contracts.py looks for such patterns.
"""

from __future__ import annotations

import re
import sys
from typing import Any

from grimp import ImportGraph
from importlinter import Contract, ContractCheck, fields, output


def matcher(patterns: set[str]) -> re.Pattern[str]:
    """Compile ``patterns`` into one regular expression that matches the names of the modules that they cover."""
    named = (
        re.escape(pattern.removesuffix("$")).replace(r"\*", r"[^.]+") + ("" if pattern.endswith("$") else r"(?:\..+)?")
        for pattern in sorted(patterns)
    )
    return re.compile("|".join(named))


class OnlyContract(Contract):
    """The ``sources`` may directly import only the ``allowed`` modules and the standard library."""

    type_name = "only"
    sources: Any = fields.SetField(subfield=fields.StringField())
    allowed: Any = fields.SetField(subfield=fields.StringField())

    def check(self, graph: ImportGraph, verbose: bool) -> ContractCheck:
        source, allowed = matcher(self.sources), matcher(self.allowed)
        wrong = sorted(
            (importer, imported)
            for importer in graph.modules
            if source.fullmatch(importer)
            for imported in graph.find_modules_directly_imported_by(importer)
            if not allowed.fullmatch(imported) and imported.partition(".")[0] not in sys.stdlib_module_names
        )
        return ContractCheck(kept=not wrong, metadata={"wrong": wrong})

    def render_broken_contract(self, check: ContractCheck) -> None:
        for importer, imported in check.metadata["wrong"]:
            output.print_error(f"{importer} imports {imported}")


class NeverContract(Contract):
    """No chain of imports leads from ``sources`` to ``forbidden``."""

    type_name = "never"
    sources: Any = fields.SetField(subfield=fields.StringField())
    forbidden: Any = fields.SetField(subfield=fields.StringField())

    def check(self, graph: ImportGraph, verbose: bool) -> ContractCheck:
        source, forbidden = matcher(self.sources), matcher(self.forbidden)
        chains: list[Any] = []
        for importer in sorted(filter(source.fullmatch, graph.modules)):
            # Searching for a chain is slow, so first find out which forbidden modules are reachable at all.
            reached = sorted(filter(forbidden.fullmatch, graph.find_upstream_modules(importer)))
            chains += [graph.find_shortest_chain(importer, module) for module in reached[:1]]
        return ContractCheck(kept=not chains, metadata={"chains": chains})

    def render_broken_contract(self, check: ContractCheck) -> None:
        for chain in check.metadata["chains"]:
            output.print_error(" -> ".join(chain))
