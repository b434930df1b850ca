"""Tests that the tree satisfies the import contracts in .importlinter, and that forbidden imports break them."""

from __future__ import annotations

import re
import subprocess
import sys
from graphlib import TopologicalSorter
from pathlib import Path

import pytest
from grimp import ImportGraph, build_graph

from tests.project.fresh_process import SOURCES
from tools.import_contracts import NeverContract, OnlyContract, matcher

ROOT = Path(__file__).parent.parent.parent


def graph_of(*imports: tuple[str, str]) -> ImportGraph:
    graph = ImportGraph()
    for importer, imported in imports:
        graph.add_import(importer=importer, imported=imported, line_number=1, line_contents="import it")
    return graph


def only(graph: ImportGraph, sources: list[str], allowed: list[str]) -> bool:
    contract = OnlyContract("only", {}, {"sources": sources, "allowed": allowed})
    return contract.check(graph, verbose=False).kept


def never(graph: ImportGraph, sources: list[str], forbidden: list[str]) -> bool:
    contract = NeverContract("never", {}, {"sources": sources, "forbidden": forbidden})
    return contract.check(graph, verbose=False).kept


@pytest.mark.parametrize(
    ("imported", "kept"),
    [("us.core.log", True), ("struct", True), ("us.node", False), ("us.core_extras", False), ("trio", False)],
)
def test_the_only_contract_allows_the_listed_packages_and_the_standard_library(imported: str, kept: bool) -> None:
    assert only(graph_of(("us.core.raft", imported)), ["us.core"], ["us.core"]) is kept


def test_the_only_contract_ignores_imports_of_other_modules() -> None:
    assert only(graph_of(("us.node", "trio")), ["us.core"], ["us.core"])


@pytest.mark.parametrize(
    ("imported", "kept"), [("them.kv.messages", True), ("them.kv.handle", False), ("them.messages", False)]
)
def test_a_star_in_a_pattern_matches_one_name_component(imported: str, kept: bool) -> None:
    assert only(graph_of(("us", imported)), ["us"], ["them.*.messages"]) is kept


@pytest.mark.parametrize(("imported", "kept"), [("us", True), ("us.core", False), ("usual", False)])
def test_a_dollar_in_a_pattern_matches_a_module_without_its_submodules(imported: str, kept: bool) -> None:
    assert only(graph_of(("them", imported)), ["them"], ["us$"]) is kept


def test_the_never_contract_detects_indirect_imports() -> None:
    graph = graph_of(("us.client", "us.session"), ("us.session", "us.types"), ("us.types", "us.node.driver"))
    assert not never(graph, ["us.client"], ["us.node"])
    assert never(graph, ["us.client"], ["us.storage"])


def test_every_pattern_for_our_own_modules_matches_one() -> None:
    """After a module has moved, a contract that names its old place would pass without checking anything."""
    modules = [
        ".".join(file.relative_to(source).with_suffix("").parts).removesuffix(".__init__")
        for package, source in SOURCES.items()
        for file in (source / package).rglob("*.py")
    ]
    contracts = (ROOT / ".importlinter").read_text(encoding="utf-8").replace("**", "*")
    patterns = set(re.findall(r"^ +(tauraft\S*)$", contracts, re.MULTILINE))
    assert patterns
    assert {pattern for pattern in patterns if not any(map(matcher({pattern}).fullmatch, modules))} == set()


def test_packages_have_no_import_cycle_even_under_type_checking() -> None:
    """The import contracts ignore imports under ``TYPE_CHECKING``. This test includes them."""
    graph = build_graph("tauraft", cache_dir=None)
    # Two modules are exempt. For type checkers only, the top-level package imports every public name, and the hook
    # specifications import the types that plugins may provide.
    modules = graph.modules - {"tauraft", "tauraft.hookspecs"}
    packages = TopologicalSorter[str]()

    def package_of(module: str) -> str:
        return module.removeprefix("tauraft.").removeprefix("server.").removeprefix("util.").partition(".")[0]

    for module in modules:
        imported = set(map(package_of, graph.find_modules_directly_imported_by(module) & modules))
        packages.add(package_of(module), *imported - {package_of(module)})
    order = list(packages.static_order())  # raises CycleError, which names the cycle
    assert order.index("core") < order.index("replica") < order.index("node")


def test_only_modules_that_need_a_whole_replica_import_it():
    """A part imports it for annotations only, which the contracts do not see. Other modules take the parts that they use."""
    importers = {
        file.relative_to(ROOT / "tauraft").with_suffix("").as_posix()
        for file in (ROOT / "tauraft").rglob("*.py")
        if re.search(r"server\.replica\S* import (\([^)]*|.*)\bReplica\b", file.read_text(encoding="utf-8"))
    }
    assert importers == {
        "server/replica/__init__", "server/replica/opening",
        "node/assembly", "node/namespace", "node/participant", "node/shutdown", "node/backups/writer",
        "node/plugins/hook_calls",
        "server/administration/administration", "server/administration/examination",
        "server/administration/measurements", "server/administration/report",
        "simulator/world", "testing/idle_time", "testing/rolling_upgrade",
    }  # fmt: skip


@pytest.mark.slow
def test_the_source_tree_passes_lint_imports() -> None:
    finished = subprocess.run(
        [Path(sys.executable).with_name("lint-imports"), "--no-logo", "--no-cache"],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )
    assert finished.returncode == 0, finished.stdout
