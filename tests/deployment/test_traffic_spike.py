"""Checks that the manual's FastAPI shop works again after a spike of connections has used up its file descriptors.

One of uvicorn's two workers runs the node, and the other is its standby. Both must survive.
"""

from __future__ import annotations

import http.client
import json
import re
import socket
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import psutil
import pytest

import tauraft
from tests.cluster.nodes import free_port
from tests.docs.pages import DOCS, snippets
from tests.examples.programs import running
from tests.polling import wait_until
from tests.transport.probes import descriptors

pytestmark = [pytest.mark.soak, pytest.mark.alone, pytest.mark.timeout(300)]

LIMIT, CONNECTIONS, HELD_S, RECOVERY_S = 1_024, 2_200, 2, 10
TIMEOUT_S = 60
# These additions to the shop show which worker does what.
PROBES = """
import os

logging.basicConfig(level=logging.INFO, format="%(asctime)s %(process)d %(message)s")


@app.get("/pid")
async def pid() -> int:
    return os.getpid()


@cluster.cron("@yearly", name=f"job-{os.getpid()}")
async def job(tick: tauraft.AsyncTick) -> None:
    logging.info("ran its own job")
"""


class Shop:
    def __init__(self, directory: Path, port: int) -> None:
        self._log, self._port = directory / "log", port
        wait_until(lambda: self.log.count("startup complete") == 2, "both workers have started", timeout_s=TIMEOUT_S)
        self.workers = [psutil.Process(int(pid)) for pid in re.findall(r"Started server process \[(\d+)", self.log)]

    @property
    def log(self) -> str:
        return self._log.read_text()

    def order(self, worker: psutil.Process, email: str) -> int:
        """Place one order with ``worker``, wait for its receipt, and return the stock that is left."""

        def attempt() -> dict[str, int] | None:
            with closing(http.client.HTTPConnection("127.0.0.1", self._port, timeout=TIMEOUT_S)) as connection:
                connection.request("GET", "/pid")
                if json.load(connection.getresponse()) != worker.pid:
                    return None
                connection.request("POST", f"/orders?email={email}")
                response = connection.getresponse()
                assert response.status == 200, response.read()
                return json.load(response)

        answer = wait_until(attempt, f"worker {worker.pid} accepts a connection", timeout_s=TIMEOUT_S)
        self.wait_for_line(f"sending a receipt to {email}")
        return answer["left"]

    def wait_for_line(self, text: str) -> None:
        wait_until(lambda: f"{text}\n" in self.log, f"the shop logs {text!r}", every_s=0.1)

    @contextmanager
    def spike(self) -> Iterator[None]:
        """Open the connections, wait until neither worker has a descriptor left, and hold them during the block."""
        with descriptors(2 * CONNECTIONS), ExitStack() as held:
            for _ in range(CONNECTIONS):
                held.enter_context(socket.create_connection(("127.0.0.1", self._port), TIMEOUT_S))
            wait_until(lambda: all(one.num_fds() == LIMIT for one in self.workers), "both workers are at their limit")
            yield


@contextmanager
def serving(directory: Path, **variables: str) -> Iterator[Shop]:
    (source,) = (one.text for one in snippets(DOCS / "integrations/starlette.md", "python") if one.note == "shop.py")
    (directory / "shop.py").write_text(source + PROBES)
    port = free_port()
    server = [sys.executable, "-m", "uvicorn", "shop:app", "--workers", 2, "--port", port, "--no-access-log"]
    with running(directory, "sh", "-c", f'ulimit -n {LIMIT} && exec "$@"', "sh", *server, **variables):
        yield Shop(directory, port)


@pytest.mark.parametrize("has_backups", [False, True], ids=["without backups", "with backups"])
def test_both_workers_of_the_shop_work_ten_seconds_after_a_spike(tmp_path: Path, has_backups: bool) -> None:
    data, backups = tmp_path / "data", tmp_path / "backups"
    variables = {"TAURAFT_DATA_DIR": str(data), "TAURAFT_PRESET": "regional"}
    if has_backups:
        backups.mkdir()
        variables |= {"TAURAFT_BACKUP_URL": str(backups), "TAURAFT_BACKUP_INTERVAL": "1"}
    with serving(tmp_path, **variables) as shop:
        assert [shop.order(worker, f"before-{worker.pid}") for worker in shop.workers] == [99, 98]
        with tauraft.Client("/raft/shop", data_dir=data) as client, shop.spike():
            client.kv.put("changed", "yes", timeout=TIMEOUT_S)  # so that a backup is due
            time.sleep(HELD_S)
        time.sleep(RECOVERY_S)
        earlier_backups = set(backups.rglob("*.tar"))

        assert [shop.order(worker, f"after-{worker.pid}") for worker in shop.workers] == [97, 96]
        with tauraft.Client("/raft/shop", data_dir=data) as client:
            client.schedules.trigger("restock")
            wait_until(lambda: client.get("stock") == b"100", "the shop is restocked")
            for worker in shop.workers:
                client.schedules.trigger(f"job-{worker.pid}")
                shop.wait_for_line(f"{worker.pid} ran its own job")

            def have_both_sent() -> bool:
                client.queue("receipts").put("anybody")
                return all(f"{worker.pid} sending a receipt to anybody" in shop.log for worker in shop.workers)

            wait_until(have_both_sent, "each worker has sent a receipt", every_s=0.1)
        if has_backups:
            wait_until(lambda: set(backups.rglob("*.tar")) - earlier_backups, "a backup is made", timeout_s=TIMEOUT_S)
