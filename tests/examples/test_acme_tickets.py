"""The box office example passes its own tests, and its entry point adds a command, a check and a console page."""

from __future__ import annotations

import importlib
import json
import os
import re
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from decimal import Decimal
from pathlib import Path
from uuid import UUID

import pytest

import tauraft
import tauraft.http
from tauraft.cli.main import main
from tests.examples.conftest import EXAMPLES
from tests.http.console.visitors import Visitor
from tests.project.public_imports import private_imports

PACKAGE = EXAMPLES / "acme_tickets"
NAMESPACE = "/raft/theatre"


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Install the package in a folder on the path, with the entry points that its pyproject.toml declares."""
    site = tmp_path_factory.mktemp("site")
    project = tomllib.loads((PACKAGE / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    (site / "acme_tickets").symlink_to(PACKAGE / "src" / "acme_tickets")
    metadata = site / "acme_tickets-2.0.0.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text("Metadata-Version: 2.1\nName: acme-tickets\nVersion: 2.0.0\n", encoding="utf-8")
    lines = [f"{name} = {target}" for name, target in project["entry-points"]["tauraft"].items()]
    (metadata / "entry_points.txt").write_text("\n".join(["[tauraft]", *lines]), encoding="utf-8")
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(site)
        yield site


@pytest.fixture
def theatre(site: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[tauraft.Cluster]:
    monkeypatch.setenv("TAURAFT_STATE_DIR", str(tmp_path))
    with tauraft.Cluster(NAMESPACE) as cluster:
        office = importlib.import_module("acme_tickets").BoxOffice(cluster)
        office.open_show("Hamlet", seats=7, price=Decimal("19.90"))
        office.open_show("Macbeth", seats=2, price=Decimal("25"))
        office.reserve(UUID(int=1), "Macbeth", 2)
        yield cluster


def run(capsys: pytest.CaptureFixture[str], *arguments: str) -> str:
    with pytest.raises(SystemExit) as ended:
        main(["-n", NAMESPACE, *arguments])
    printed = capsys.readouterr()
    assert ended.value.code == 0, printed
    return printed.out


def cells(html: str) -> list[str]:
    return re.findall(r"<td[^>]*>(.*?)</td>", html)


@pytest.mark.slow
def test_the_example_passes_its_own_tests(site: Path) -> None:
    command = [sys.executable, "-m", "pytest", "-q", "-W", "error", "-p", "no:cacheprovider"]
    environment = os.environ | {"PYTHONPATH": str(site)}
    done = subprocess.run(command, cwd=PACKAGE, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_the_example_imports_only_public_names() -> None:
    files = sorted(PACKAGE.glob("**/*.py"))
    assert files
    assert [found for file in files for found in private_imports(file)] == []


def test_the_shows_command_prints_a_table_or_json(theatre: tauraft.Cluster, capsys: pytest.CaptureFixture[str]) -> None:
    assert re.search(r"Hamlet\W+19\.90\W+7\b", run(capsys, "shows"))
    assert json.loads(run(capsys, "shows", "--json"))["shows"]["Macbeth"] == {"price": "25", "unsold": 2, "free": 0}


def test_doctor_runs_the_plugins_check(theatre: tauraft.Cluster, capsys: pytest.CaptureFixture[str]) -> None:
    printed = run(capsys, "doctor")
    assert "the last 2 seats of Macbeth are reserved but not paid" in printed
    assert "Hamlet" not in printed


def test_the_console_shows_the_plugins_page_and_tables(theatre: tauraft.Cluster) -> None:
    with tauraft.http.serve(theatre, "127.0.0.1:0") as server:
        visitor = Visitor(server.address, theatre)
        assert cells(visitor.see("acme.tickets")) == ["Hamlet", "19.90", "7", "Macbeth", "25.00", "0"]
        assert cells(visitor.see("acme.tickets", search="Mac")) == ["Macbeth", "25.00", "0"]
        assert cells(visitor.see("tables", name="acme_tickets_reservations"))[:4] == [
            str(UUID(int=1)),
            "Macbeth",
            "2",
            "50",
        ]
