"""Tests that the example plugin acme-counter is found by a cluster once installed, and survives a rolling upgrade."""

from __future__ import annotations

import ast
import importlib
import json
import runpy
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import tauraft
from tauraft.cli.commands.new_plugin import names_of, rendered
from tauraft.errors import InvalidCommand
from tauraft.testing import SimulatedCluster
from tests.examples.conftest import EXAMPLES
from tests.plugins.scratch import ScratchEnvironment

PACKAGE = EXAMPLES / "acme_counter"
NAMESPACE = "/raft/acme"


@pytest.fixture
def acme(monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """Import the second release of the package into this process, as a client would."""
    monkeypatch.syspath_prepend(PACKAGE / "v2" / "src")
    yield importlib.import_module("acme_counter")
    for name in [name for name in sys.modules if name.partition(".")[0] == "acme_counter"]:
        monkeypatch.delitem(sys.modules, name)


class Node:
    """Runs `tauraft up` in a virtual environment, whose installed packages determine the node's plugins."""

    def __init__(self, directory: Path, environment: ScratchEnvironment, peers: list[str]) -> None:
        command = [
            "-m",
            "tauraft",
            "--json",
            "--data-dir",
            str(directory / "data"),
            "up",
            NAMESPACE,
            "--preset",
            "local",
        ]
        command += ["--expect", "3", *[word for peer in peers for word in ("--peer", peer)]]
        self._command, self._state = command, directory.parent / "state"
        self._state.mkdir(mode=0o700, exist_ok=True)
        self.start(environment)

    def start(self, environment: ScratchEnvironment) -> None:
        self.process = subprocess.Popen(
            [environment.python, *self._command],
            env=environment.environment | {"TAURAFT_STATE_DIR": str(self._state)},
            stdout=subprocess.PIPE,
            text=True,
        )

    def ready(self) -> dict[str, Any]:
        assert self.process.stdout is not None
        told: dict[str, Any] = json.loads(self.process.stdout.readline())
        return told

    def stop(self) -> None:
        self.process.terminate()
        self.process.communicate(timeout=30)


@pytest.mark.slow
def test_the_installed_plugin_is_discovered_and_survives_a_rolling_upgrade(
    tmp_path: Path, acme: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, new = ScratchEnvironment(tmp_path / "old"), ScratchEnvironment(tmp_path / "new")
    old.install(PACKAGE / "v1")
    new.install(PACKAGE / "v2")
    nodes: list[Node] = []
    try:
        for number in range(3):
            (tmp_path / f"node-{number}").mkdir()
            nodes.append(Node(tmp_path / f"node-{number}", old, []))
        addresses = [address for node in nodes for address in node.ready()["addresses"]]
        monkeypatch.setenv("TAURAFT_STATE_DIR", str(tmp_path / "state"))
        with tauraft.Client(NAMESPACE, addresses, timeout=30) as client:
            hits = acme.AcmeCounter(client, "hits")
            assert hits.add(5) == 5
            with pytest.raises(InvalidCommand):
                hits.additions()
            for number, node in enumerate(nodes):
                node.stop()
                assert hits.add() == 6 + number, "two of three go on"
                node.start(new)
                node.ready()
                while any("not reachable" in warning for warning in client.status().warnings):
                    time.sleep(0.1)
            assert hits.add() == 9
            assert hits.get() == 9
            before = hits.additions()
            assert 1 <= before <= 3
            assert hits.add() == 10
            assert hits.additions() == before + 1
            assert list(client.sql("SELECT key, value FROM acme_counter_counts")) == [("hits", 10)]
    finally:
        for node in nodes:
            node.stop()


def test_the_edit_is_deployed_and_rolled_back_in_the_simulator(acme: Any) -> None:
    edited = importlib.import_module("acme_counter.fsm").AcmeCounterFSM
    first = runpy.run_path(str(PACKAGE / "v1/src/acme_counter/fsm.py"))["AcmeCounterFSM"]
    with SimulatedCluster(plugins=[first]) as cluster:
        hits = acme.AcmeCounter(cluster.client(), "hits")
        assert hits.add(5) == 5
        with pytest.raises(InvalidCommand):
            hits.additions()
        cluster.upgrade([edited])
        assert (hits.add(), hits.additions()) == (6, 1)
        cluster.upgrade([first])
        assert hits.add() == 7
        cluster.upgrade([edited])
        assert (hits.add(), hits.additions()) == (8, 2)


@pytest.mark.slow
def test_the_new_release_passes_its_own_tests(tmp_path: Path) -> None:
    scratch = ScratchEnvironment(tmp_path / "environment")
    scratch.install(PACKAGE / "v2")
    done = scratch.run("-m", "pytest", "-q", "-p", "no:cacheprovider", cwd=PACKAGE / "v2")
    assert done.returncode == 0, done.stdout + done.stderr


def without_layout(source: str) -> tuple[set[str], list[str]]:
    """Return a module's imports and its other statements. The example is reformatted, which also sorts its imports."""
    statements = ast.parse(source).body
    imports = [one for one in statements if isinstance(one, ast.Import | ast.ImportFrom)]
    return {ast.unparse(one) for one in imports}, [ast.unparse(one) for one in statements if one not in imports]


def test_the_first_release_matches_the_output_of_new_plugin(tmp_path: Path) -> None:
    """Compares only the files under ``src``."""
    for path, text in rendered(names_of("acme-counter")).items():
        if path.startswith("src/"):
            kept = (PACKAGE / "v1" / path).read_text(encoding="utf-8")
            assert without_layout(kept) == without_layout(text), path
