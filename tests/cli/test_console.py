"""Tests which address `tauraft console` prints, and what it passes to the browser."""

from __future__ import annotations

import os
import tempfile
import webbrowser
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner

import tauraft
import tauraft.http
from tauraft.cli.main import main, root
from tauraft_plugins.console import cli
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


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[tauraft.Cluster]:
    """Run a cluster whose announced consoles all seem reachable."""
    monkeypatch.setattr(cli, "_answers", lambda address: True)
    with tauraft.Cluster(NAMESPACE, data_dir=tmp_path / "node", discovery=[], expect=1) as cluster:
        yield cluster


@pytest.fixture
def opened(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Record the URLs that are passed to the browser."""
    urls: list[str] = []
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(webbrowser, "open", lambda url: urls.append(url) is None)  # type: ignore[func-returns-value]
    return urls


def run_console(cluster: tauraft.Cluster, address: str) -> str:
    cluster.submit(Serve("host1", address))
    words = ["-n", NAMESPACE, "--data-dir", str(cluster.options.data_dir), "console"]
    return CliRunner().invoke(root, words, catch_exceptions=False).stdout.strip()


@pytest.mark.parametrize("address", ["127.0.0.1:8080", "[::1]:8080", "https://0.0.0.0:8443"])
def test_the_browser_gets_a_private_file_instead_of_the_code(
    cluster: tauraft.Cluster, opened: list[str], tmp_path: Path, address: str
) -> None:
    link = run_console(cluster, address)
    [page] = tmp_path.glob("*.html")
    assert opened == [page.as_uri()] and link in page.read_text() and page.stat().st_mode & 0o077 == 0


def test_expired_files_for_the_browser_are_deleted(cluster: tauraft.Cluster, opened: list[str], tmp_path: Path) -> None:
    run_console(cluster, "127.0.0.1:8080")
    os.utime(*tmp_path.glob("*.html"), (0, 0))
    run_console(cluster, "127.0.0.1:8080")
    run_console(cluster, "127.0.0.1:8080")
    assert {page.as_uri() for page in tmp_path.glob("*.html")} == set(opened[1:])


@pytest.mark.parametrize("address", ["0.0.0.0:8080", "192.0.2.1:8080"])
def test_a_link_that_would_bypass_the_proxy_is_printed_but_not_opened(
    cluster: tauraft.Cluster, opened: list[str], address: str
) -> None:
    assert "with the HTTPS address of its proxy" in run_console(cluster, address)
    assert opened == []
