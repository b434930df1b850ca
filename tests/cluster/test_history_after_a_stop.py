"""Tests that a node which stops during a snapshot keeps its whole SQL history. Covers: SAFETY 131."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import trio

import tauraft
from tauraft.server.replica.snapshots.mover import SnapshotMover

pytestmark = pytest.mark.slow


def test_a_stop_just_after_a_snapshot_is_stored_leaves_no_gap(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    take, is_stored = SnapshotMover.take, threading.Event()

    async def take_and_pause(*arguments: Any, **options: Any) -> None:
        await take(*arguments, **options)
        is_stored.set()
        await trio.sleep_forever()

    def node() -> tauraft.Cluster:
        return tauraft.Cluster("/raft/script", data_dir=str(tmp_path / "node"), expect=1, discovery=[])

    with monkeypatch.context() as patch, ThreadPoolExecutor(1) as pool, node() as cluster:
        patch.setattr(SnapshotMover, "take", take_and_pause)
        revision = cluster.kv.put("price", "1")
        pool.submit(cluster.snapshot)
        assert is_stored.wait(60)
    with node() as cluster:
        assert cluster.sql("SELECT revision FROM history WHERE key = 'price'").rows == ((revision,),)
