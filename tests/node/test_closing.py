"""Tests which snapshot, if any, a node writes when it is closed."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

import tauraft
from tauraft.limits import MIB

pytestmark = pytest.mark.slow


@pytest.fixture
def data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("TAURAFT_STATE_DIR", str(tmp_path / "state"))
    return tmp_path / "data"


def write(cluster: tauraft.Cluster) -> None:
    for number in range(10):
        cluster.kv.put(f"key-{number}", bytes(MIB - 100))


def test_a_node_that_is_closed_leaves_a_snapshot_and_starts_from_it(data: Path) -> None:
    with tauraft.Cluster("/raft/closing", data_dir=data, force_bootstrap=True) as cluster:
        write(cluster)
        assert not list(data.glob("*/snapshots/*"))
    assert len(list(data.glob("*/snapshots/*/rows.parquet"))) == 1
    with tauraft.Cluster("/raft/closing", data_dir=data) as cluster:
        entry = cluster.kv.get("key-9")
        assert entry is not None and len(entry.value) == MIB - 100


def test_a_state_that_may_be_wrong_is_not_written_when_the_node_is_closed(data: Path) -> None:
    with tauraft.Cluster("/raft/closing", data_dir=data, force_bootstrap=True) as cluster:
        write(cluster)
        host: Any = cluster._caller.host
        host.replica.applying.is_split = True
    assert not list(data.glob("*/snapshots/*"))
