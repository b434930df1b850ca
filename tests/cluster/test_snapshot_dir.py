"""Tests ``snapshot_dir``, which stores snapshots apart from the log, in a directory that several nodes may share."""

from __future__ import annotations

from pathlib import Path

import pytest

from tauraft.errors import DataDirectoryError
from tests.cluster.nodes import Nodes

pytestmark = pytest.mark.slow


def test_several_nodes_can_share_one_snapshot_dir(
    nodes: Nodes, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    shared = tmp_path / "snapshots"
    made = [
        nodes.make(name, namespace=f"/raft/{name}", snapshot_dir=shared, discovery=(), bootstrap_timeout=0).start(
            timeout=20
        )
        for name in ("a", "b")
    ]
    manifests = []
    for node in made:
        node.set("of", node.namespace)
        index = node.snapshot()
        folder = shared / node.peer_id / node.namespace[1:].replace("/", "-")
        (manifest,) = folder.glob(f"{index:020d}-*/manifest")
        manifests.append(manifest)
        assert not any((tmp_path / node.namespace[-1]).rglob("manifest"))
        node.close()

    manifests[0].write_bytes(b"not a manifest")
    for name in ("a", "b"):
        again = nodes.make(name, namespace=f"/raft/{name}", snapshot_dir=shared, discovery=(), bootstrap_timeout=0)
        assert again.start(timeout=20).get("of") == f"/raft/{name}".encode()
    assert f"skipping snapshot {manifests[0].parent.name} in {manifests[0].parent.parent}" in caplog.text
    assert manifests[1].parent.name not in caplog.text


def test_a_snapshot_dir_that_cannot_be_created_is_named_in_the_error(nodes: Nodes, tmp_path: Path) -> None:
    missing = tmp_path / "no" / "such"
    with pytest.raises(DataDirectoryError, match=f"{missing} .* another snapshot_dir"):
        nodes.make("a", snapshot_dir=missing).start(timeout=20)


@pytest.mark.parametrize("place", ["link", "link/snapshots"])
def test_snapshot_dir_may_be_a_symbolic_link_or_below_one(nodes: Nodes, tmp_path: Path, place: str) -> None:
    (tmp_path / "real").mkdir()
    (tmp_path / "link").symlink_to("real")
    node = nodes.make("a", snapshot_dir=tmp_path / place, discovery=(), bootstrap_timeout=0).start(timeout=20)
    node.set("key", "value")
    node.snapshot()
    assert any((tmp_path / "real").rglob("manifest"))
