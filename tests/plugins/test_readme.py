"""Tests that the README's state machine, pasted into its own package, has the features that the README promises."""

from __future__ import annotations

import importlib
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType

import pytest

from tauraft import Cluster
from tauraft.handle import Frame, State, TableName
from tauraft.testing import MemoryCluster, SimulatedCluster
from tests.docs import pages

README = Path(__file__).parent.parent.parent / "README.md"
ENTRY_POINTS = "[tauraft]\nacme_tally = acme_tally:Tally\n"


def snippets() -> tuple[str, str, str]:
    section = README.read_text(encoding="utf-8").partition("## Your own state machine\n")[2].partition("\n## ")[0]
    machine, use, test = re.findall(r"^```python\n(.*?)^```", section, flags=re.DOTALL | re.MULTILINE)
    return machine, use, test


@pytest.fixture
def tally(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ModuleType]:
    """Write the README's code into a package with an entry point, as if it were installed, and import it."""
    site = tmp_path / "site"
    about = site / "acme_tally-1.dist-info"
    about.mkdir(parents=True)
    (site / "acme_tally.py").write_text(snippets()[0], encoding="utf-8")
    (about / "METADATA").write_text("Metadata-Version: 2.1\nName: acme-tally\nVersion: 1\n", encoding="utf-8")
    (about / "entry_points.txt").write_text(ENTRY_POINTS, encoding="utf-8")
    monkeypatch.syspath_prepend(site)
    monkeypatch.delitem(sys.modules, "acme_tally", raising=False)  # The tests of the pages import their own copy.
    module = importlib.import_module("acme_tally")
    yield module
    del sys.modules["acme_tally"]


def test_the_readme_plugin_has_at_most_thirty_lines() -> None:
    assert len(snippets()[0].splitlines()) <= 30


@pytest.mark.slow
@pytest.mark.untimed
def test_the_readme_plugin_passes_check_fsm(tally: ModuleType) -> None:
    exec(snippets()[2] + "test_tally()", {})


@pytest.mark.slow
@pytest.mark.untimed
def test_the_readme_test_fails_if_a_handler_sometimes_crashes(tally: ModuleType) -> None:
    broken = snippets()[0].replace("return self.sums.get(name, 0)", "return self.sums[name]")
    Path(str(tally.__file__)).write_text(broken, encoding="utf-8")
    importlib.reload(tally)
    with pytest.raises(AssertionError) as failure:
        exec(snippets()[2].replace("(Tally)", "(Tally, examples=10)") + "test_tally()", {})
    assert "KeyError" in failure.traceback[-1].locals["report"].crashes["total"]


def test_the_guide_begins_with_the_readme_plugin_and_its_test() -> None:
    machine, _, test, *_ = pages.snippets(pages.DOCS / "plugins/writing-a-plugin.md", "python")
    assert (machine.text, test.text) == snippets()[::2]


def test_the_readme_plugin_is_discovered_and_works_with_sql_and_watches(tally: ModuleType) -> None:
    with MemoryCluster() as cluster, cluster.watch(TableName("acme.tally", "sums", str, int), key="hits") as watch:
        assert cluster.submit(tally.Tally.add("hits")) == 1
        assert cluster.submit(tally.Tally.add("hits", 2)) == 3
        assert cluster.query(tally.Tally.total("hits")) == 3
        assert list(cluster.sql("SELECT key, value FROM acme_tally_sums")) == [("hits", 3)]
        changes = [watch.next(5), watch.next(5)]
        assert all(isinstance(change, Frame) and not isinstance(change, State) for change in changes)
        assert [change.changes[0].new for change in changes if isinstance(change, Frame)] == [1, 3]
        with pytest.raises(TypeError, match="amount"):
            cluster.submit(tally.Tally.add("hits", "three"))


@pytest.mark.slow
def test_the_readme_plugin_is_restored_from_a_snapshot(tally: ModuleType, tmp_path: Path) -> None:
    with Cluster("/raft/tally", data_dir=tmp_path / "node", force_bootstrap=True, preset="local") as cluster:
        cluster.submit(tally.Tally.add("hits", 5))
        assert cluster.snapshot() > 0
        cluster.submit(tally.Tally.add("hits"))
    with Cluster("/raft/tally", data_dir=tmp_path / "node", preset="local") as cluster:
        assert cluster.query(tally.Tally.total("hits")) == 6


def test_the_readme_plugin_survives_a_leader_kill(tally: ModuleType) -> None:
    with SimulatedCluster() as cluster:
        client = cluster.client()
        client.submit(tally.Tally.add("hits"))
        leader = cluster.leader
        assert leader is not None
        cluster.kill(leader)
        assert client.submit(tally.Tally.add("hits"), timeout=60) == 2
        cluster.restart(leader)


def test_the_readme_usage_example_runs(tally: ModuleType, monkeypatch: pytest.MonkeyPatch) -> None:
    import tauraft

    monkeypatch.setattr(tauraft, "Cluster", MemoryCluster)
    exec(compile(snippets()[1], "README.md", "exec"), {})
