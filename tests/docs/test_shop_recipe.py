"""Runs the shop of docs/integrations/starlette.md under uvicorn, and tests that it recovers or exits."""

from __future__ import annotations

import json
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest

import tauraft
from tests.docs.members import DEADLINE_S, Members
from tests.docs.recipes import load_recipe, recipe_text
from tests.examples.programs import running
from tests.polling import wait_until

pytestmark = pytest.mark.slow

SHOP = recipe_text("integrations/starlette.md", "async def poll_supplier")
ALIVE = (200, "alive")


@pytest.fixture(autouse=True)
def _shared_state_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("fastapi", reason="needs the package fastapi")
    monkeypatch.setenv("TAURAFT_STATE_DIR", str(tmp_path / "state"))


class Shop:
    def __init__(self, server: subprocess.Popen[Any], log: Path) -> None:
        self._server = server
        self._log = log

    def exits_because(self, cause: str) -> None:
        self._server.wait(DEADLINE_S)
        assert f"stopping this server so that it can be restarted, because {cause}" in self.log()

    def log(self) -> str:
        return self._log.read_text()

    def wait_for(self, text: str, *, after: str = "") -> None:
        """Wait until the log has ``text``, beyond its earlier contents ``after``."""
        wait_until(lambda: text in self.log()[len(after) :], f"the log has {text!r}", timeout_s=DEADLINE_S)

    def ask(self, path: str, method: str = "GET") -> tuple[int, Any]:
        address = wait_until(lambda: re.search(r"running on http://(\S+) ", self.log()), timeout_s=DEADLINE_S)[1]
        with closing(HTTPConnection(address, timeout=DEADLINE_S)) as connection:
            connection.request(method, path)
            response = connection.getresponse()
            return response.status, json.loads(response.read())


@contextmanager
def serving(directory: Path, source: str, **variables: str) -> Iterator[Shop]:
    """Run the server, and check at the end that SIGTERM stops it."""
    (directory / "shop.py").write_text(source + "logging.basicConfig(level=logging.INFO)\n")
    command = [sys.executable, "-m", "uvicorn", "shop:app", "--host", "127.0.0.1", "--port", "0"]
    with running(directory, *command, TAURAFT_DATA_DIR=str(directory / "data"), **variables) as server:
        yield Shop(server, directory / "log")
        server.terminate()
        assert server.wait(DEADLINE_S) in (0, -signal.SIGTERM)


def test_the_shop_stays_alive_without_a_quorum_and_works_again_afterwards(tmp_path: Path) -> None:
    with (
        closing(Members("/raft/shop", tmp_path)) as others,
        serving(tmp_path, SHOP, TAURAFT_EXPECT="3", TAURAFT_SESSION_TTL="5") as shop,
    ):
        others.start("b", "c")
        shop.wait_for("polling the supplier")
        others.close()
        shop.wait_for("LeadershipLost")
        assert shop.ask("/livez") == ALIVE

        earlier = shop.log()
        others.start("b", "c")
        shop.wait_for("polling the supplier", after=earlier)
        wait_until(lambda: shop.ask("/orders?email=ada", "POST")[0] == 200, "an order succeeds")
        shop.wait_for("sending a receipt to ada")
        assert shop.ask("/livez") == ALIVE


def test_without_the_retry_a_lost_leadership_stops_the_server(tmp_path: Path) -> None:
    source = SHOP.replace('logging.exception("polling has stopped; campaigning again")', "raise")
    with serving(tmp_path, source, TAURAFT_EXPECT="1") as shop:
        shop.wait_for("polling the supplier")
        assert shop.ask("/livez") == ALIVE
        with tauraft.Client("/raft/shop", data_dir=tmp_path / "data", timeout=DEADLINE_S) as client:
            session = client.election("supplier").leader().owner.session
        command = ["-n", "/raft/shop", "--data-dir", tmp_path / "data", "session", "end", str(session)]
        subprocess.run([sys.executable, "-m", "tauraft", *command], check=True, timeout=DEADLINE_S)
        shop.exits_because("its lifespan has failed")


def test_a_failed_node_stops_the_server(tmp_path: Path) -> None:
    with serving(tmp_path, SHOP, TAURAFT_EXPECT="1") as shop:
        shop.wait_for("polling the supplier")
        assert shop.ask("/livez") == ALIVE
        shutil.rmtree((tmp_path / "data").rename(tmp_path / "deleted"))
        shop.exits_because("the cluster object has stopped")


def test_the_shop_answers_an_invalid_argument_with_400(monkeypatch: pytest.MonkeyPatch) -> None:
    from fastapi.testclient import TestClient

    monkeypatch.setenv("TAURAFT_STORAGE", "memory")
    shop = load_recipe("integrations/starlette.md", "async def poll_supplier")

    @shop.app.get("/products")
    async def product(name: str) -> None:
        await shop.cluster.kv.get(name)

    with TestClient(shop.app) as client:
        assert [client.get("/products", params={"name": "x" * size}).status_code for size in (1, 600)] == [200, 400]
