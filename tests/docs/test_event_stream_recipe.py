"""Runs the application of docs/integrations/server-sent-events.md under uvicorn, and reads it as a browser would."""

from __future__ import annotations

import json
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from http.client import HTTPConnection
from itertools import islice
from pathlib import Path
from typing import Any

import pytest

import tauraft
from tests.docs.members import DEADLINE_S
from tests.docs.recipes import recipe_text
from tests.examples.programs import running
from tests.polling import wait_until

pytestmark = pytest.mark.slow

SCORES = recipe_text("integrations/server-sent-events.md", "async def stream") + "STREAM_S = 1\n"


@dataclass
class Browser:
    """Keeps the id of the last event, and sends it with the next request, as ``EventSource`` does."""

    address: str
    last_id: str = ""

    def events(self) -> Iterator[tuple[str, Any]]:
        """Yield the name and data of each event of one stream."""
        with closing(HTTPConnection(self.address, timeout=DEADLINE_S)) as connection:
            connection.request("GET", "/scores", headers={"Last-Event-ID": self.last_id} if self.last_id else {})
            fields: dict[str, str] = {}
            with connection.getresponse() as response:
                for line in response:
                    name, _, value = line.decode().partition(":")
                    if name != "\n":
                        fields[name] = value.strip()
                        continue
                    self.last_id = fields.get("id", self.last_id)
                    if "data" in fields:
                        yield fields["event"], json.loads(fields["data"])
                    fields = {}

    def next_events(self, most: int | None = None) -> list[tuple[str, Any]]:
        """Reconnect until a stream has events, and return them. Break the connection after the first ``most``."""

        def read() -> list[tuple[str, Any]]:
            with closing(self.events()) as stream:
                return list(islice(stream, most))

        return wait_until(read, "a stream has events", timeout_s=DEADLINE_S)


@contextmanager
def serving(directory: Path) -> Iterator[tuple[subprocess.Popen[Any], Browser, tauraft.KV]]:
    pytest.importorskip("fastapi", reason="needs the package fastapi")
    (directory / "scores.py").write_text(SCORES)
    command = [sys.executable, "-m", "uvicorn", "scores:app", "--host", "127.0.0.1", "--port", "0"]
    with (
        tauraft.Cluster("/raft/scores", data_dir=directory / "data", expect=1) as cluster,
        running(directory, *command, TAURAFT_DATA_DIR=str(directory / "data"), TAURAFT_EXPECT="1") as server,
    ):
        log = (directory / "log").read_text
        address = wait_until(lambda: re.search(r"running on http://(\S+) ", log()), timeout_s=DEADLINE_S)[1]
        yield server, Browser(address), cluster.kv


@pytest.fixture(autouse=True)
def _shared_state_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TAURAFT_STATE_DIR", str(tmp_path / "state"))


def test_a_browser_misses_no_change_however_its_stream_ends(tmp_path: Path) -> None:
    both = [("change", ["scores/ada", None]), ("change", ["scores/grace", "2"])]
    with serving(tmp_path) as (_, browser, kv):
        kv.put("scores/ada", "1")
        assert browser.next_events() == [("reset", {"scores/ada": "1"})]
        with kv.batch() as batch:
            batch.delete("scores/ada")
            batch.put("scores/grace", "2")
        assert browser.next_events(1) == both[:1]  # this breaks off between the two events of one revision
        assert browser.next_events() == both
        kv.put("scores/grace", "3")
        assert browser.next_events() == [("change", ["scores/grace", "3"])]

        browser.last_id = str(1 << 40)  # from another cluster
        assert list(browser.events()) == []
        assert browser.next_events(1) == [("reset", {"scores/grace": "3"})]


def test_the_server_stops_while_a_stream_is_open(tmp_path: Path) -> None:
    with serving(tmp_path) as (server, browser, _), closing(browser.events()) as stream:
        assert next(stream) == ("reset", {})
        server.terminate()
        assert server.wait(DEADLINE_S) in (0, -signal.SIGTERM)
        assert "Application shutdown complete" in (tmp_path / "log").read_text()
