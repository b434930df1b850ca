"""Relaying between real processes, whose other members and local clients may be of the previous release."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.cluster.harness import ENDLESS_TTL_S, ROOT, Processes, WorkerError
from tests.cluster.release_trees import ORDERS, of_tree, tree_of
from tests.polling import wait_until
from tests.released.releases import PREVIOUS


@pytest.mark.slow
@pytest.mark.parametrize("release", ["", PREVIOUS])
def test_a_client_keeps_its_lock_when_its_node_restarts_without_a_plugin(
    processes: Processes, tmp_path: Path, release: str
) -> None:
    others = of_tree(processes, tree_of(release, tmp_path / release) if release else ROOT)
    today = of_tree(processes, ROOT)
    members = [
        where.begin(data_dir=str(tmp_path / f"d{number}"), expect=3, plugins=["tests.released.acme_orders"])
        for number, where in enumerate((today, others, others))
    ]
    for member in members:
        member.answer()
    directory = str(tmp_path / "d0")
    client = others.node(kind="Client", data_dir=directory, session_ttl=ENDLESS_TTL_S)
    token = client.ask("kept.setdefault('hold', cluster.lock('job').acquire()).token")
    members[0].kill()

    with pytest.raises(WorkerError, match="PluginMissing"):
        today.node(data_dir=directory)
    today.workers[-1].process.wait()
    today.start(["-m", "tauraft", "up", "/raft/test", "--data-dir", directory, "--preset", "local"])

    assert client.ask(f"cluster.query({ORDERS}.CountReceipts('none'), timeout=25)") == 0
    client.ask("cluster.kv.put('key', b'relayed') and None")
    assert client.ask("cluster.lock('job').info().token") == token
    assert not client.ask("kept['hold'].lost.is_set()")
    assert any("forwards their requests" in warning for warning in client.ask("list(cluster.status().warnings)"))
    if not release:
        assert today.tauraft("d0", "kv", "get", "key").returncode == 0
        client.kill()
        wait_until(lambda: members[1].ask("cluster.lock('job').info().token") != token, "the lock is released")
