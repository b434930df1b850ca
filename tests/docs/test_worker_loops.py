"""Tests that the manual's worker loops end when their cluster object closes or its node fails."""

from __future__ import annotations

import ast
import asyncio
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import tauraft
from tests.docs.pages import PAGES, named, snippets
from tests.docs.recipes import load_recipe, recipe_text

DEADLINE_S = 60


def caught_in_loops(code: str) -> Iterator[list[str]]:
    """Yield what the handlers catch, for each ``try`` statement inside a ``while`` loop."""
    for loop in ast.walk(ast.parse(code)):
        for statement in ast.walk(loop) if isinstance(loop, ast.While) else ():
            if isinstance(statement, ast.Try):
                yield [ast.unparse(handler.type) if handler.type else "Exception" for handler in statement.handlers]


@pytest.mark.parametrize("page", [page for page in PAGES if snippets(page, "python")], ids=named)
def test_a_loop_that_catches_every_error_handles_shutdown_first(page: Path) -> None:
    for snippet in snippets(page, "python"):
        for caught in caught_in_loops(snippet.text):
            for broad in {"Exception", "tauraft.TauraftError"}.intersection(caught):
                assert "tauraft.Shutdown" in caught[: caught.index(broad)], snippet.where


@pytest.fixture
def worker(tmp_path: Path) -> Iterator[subprocess.Popen[str]]:
    """Start the script of queues.md, and wait until it has survived an item that it cannot decode."""
    options = {"TAURAFT_DATA_DIR": str(tmp_path / "data"), "TAURAFT_STATE_DIR": str(tmp_path), "TAURAFT_EXPECT": "1"}
    command = [sys.executable, "-u", "-c", recipe_text("primitives/queues.md", "signals=True")]
    with (
        (tmp_path / "errors").open("w") as errors,
        subprocess.Popen(
            command, env=os.environ | options, stdout=subprocess.PIPE, stderr=errors, text=True
        ) as process,
    ):
        try:
            with tauraft.Client("/raft/app", data_dir=tmp_path / "data", timeout=DEADLINE_S) as client:
                client.queue("mail").put_many([b"\xff", b"ada"])
            assert process.stdout is not None and process.stdout.readline() == "Sending to ada\n"
            yield process
        finally:
            process.kill()


@pytest.mark.slow
def test_the_blocking_worker_exits_with_code_0_on_sigterm(worker: subprocess.Popen[str]) -> None:
    worker.terminate()
    assert worker.wait(DEADLINE_S) == 0


@pytest.mark.slow
def test_the_blocking_worker_exits_with_code_1_if_its_node_fails(worker: subprocess.Popen[str], tmp_path: Path) -> None:
    shutil.rmtree((tmp_path / "data").rename(tmp_path / "deleted"))
    assert worker.wait(DEADLINE_S) == 1
    errors = (tmp_path / "errors").read_text()
    assert errors.splitlines()[-1].startswith(("tauraft.errors.Shutdown", "tauraft.Shutdown")), errors


@pytest.mark.slow
@pytest.mark.parametrize("loop", ["send_receipts", "send_batches"])
@pytest.mark.parametrize("ending", ["close", "failure"])
@pytest.mark.backend("asyncio")
async def test_an_async_worker_returns_when_its_cluster_object_stops(
    loop: str, ending: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("fastapi", reason="needs the package fastapi")
    monkeypatch.setenv("TAURAFT_STATE_DIR", str(tmp_path))
    monkeypatch.setenv("TAURAFT_DATA_DIR", str(tmp_path / "data"))
    monkeypatch.setenv("TAURAFT_EXPECT", "1")
    name = "reference/shutdown.md" if loop == "send_batches" else "integrations/starlette.md"
    page = load_recipe(name, f"async def {loop}")
    failures: list[str] = []

    def note_failure(message: str) -> None:
        failures.append(message)
        assert len(failures) < 3, "the loop goes on"  # this ends a loop that would otherwise freeze the test

    monkeypatch.setattr(page.logging, "exception", note_failure)
    async with asyncio.timeout(DEADLINE_S), page.cluster:
        working = asyncio.create_task(getattr(page, loop)())
        await page.cluster.kv.get("key")  # lets the worker begin its wait
        if ending == "close":
            await page.cluster.close()
        else:
            shutil.rmtree((tmp_path / "data").rename(tmp_path / "deleted"))
        await working
