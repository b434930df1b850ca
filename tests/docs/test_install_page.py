"""Tests that a node and a client import only packages that are installed together with tauraft."""

from __future__ import annotations

import json
import subprocess
import sys
from importlib.metadata import requires
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

LOADED = """
import sys
before = set(sys.modules)
import importlib.metadata, json
import tauraft

with tauraft.Cluster("/raft/install", preset="local") as cluster:
    with tauraft.Client("/raft/install", list(cluster.addresses)) as client:
        client.kv.put("a", b"over the network")
loaded = {name.partition(".")[0] for name in set(sys.modules) - before}
packages = importlib.metadata.packages_distributions()
print(json.dumps([one for name in loaded for one in packages.get(name, [])]))
"""


def installed_with(package: str) -> set[str]:
    needed = [Requirement(line) for line in requires(package) or ()]
    names = [one.name for one in needed if one.marker is None or one.marker.evaluate({"extra": ""})]
    return {canonicalize_name(package)}.union(*map(installed_with, names))


def test_a_plain_installation_has_at_most_30_packages() -> None:
    assert len(installed_with("tauraft")) <= 30


@pytest.mark.slow
def test_only_packages_of_a_plain_installation_are_imported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TAURAFT_STATE_DIR", str(tmp_path))
    done = subprocess.run([sys.executable, "-c", LOADED], capture_output=True, text=True, timeout=100, check=True)
    loaded = set(map(canonicalize_name, json.loads(done.stdout)))
    assert "noiseprotocol" in loaded and loaded <= installed_with("tauraft")
