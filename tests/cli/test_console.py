"""Tests which address `tauraft console` prints."""

from __future__ import annotations

from pathlib import Path

import pytest

import tauraft
import tauraft.http
from tauraft.cli.main import main
from tauraft_primitives.console.messages import Serve, WhereServed
from tests.http.console.visitors import Visitor
from tests.http.nodes import free_address
from tests.polling import wait_until

NAMESPACE = "/raft/console"


def test_console_prefers_a_reachable_address_and_otherwise_suggests_ssh(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def printed() -> str:
        with pytest.raises(SystemExit, match="0"):
            main(["-n", NAMESPACE, "--data-dir", str(tmp_path), "console", "--no-browser"])
        return capsys.readouterr().out

    with tauraft.Cluster(NAMESPACE, data_dir=tmp_path, discovery=[], expect=1) as cluster:
        died = free_address()
        cluster.submit(Serve("host1", died))
        told = printed()
        assert f"http://{died}/console/enter" in told and f"ssh -L {died.partition(':')[2]}:{died} host1" in told
        with (
            tauraft.Client(NAMESPACE, data_dir=tmp_path) as client,
            tauraft.http.serve(client, "127.0.0.1:0") as server,
        ):
            wait_until(lambda: len(cluster.query(WhereServed())) == 2, "it is known", timeout_s=60)
            told = printed()
            assert told.startswith(f"http://{server.address}/console/enter") and "ssh" not in told
            assert Visitor.by_link(server.address, told.strip()).cookie
