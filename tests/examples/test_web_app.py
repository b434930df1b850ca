"""Tests the web example under real servers with four workers, with and without forking and preloading."""

from __future__ import annotations

import http.client
import json
import os
import signal
import socket
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.examples.conftest import EXAMPLES
from tests.examples.programs import running
from tests.polling import wait_until

pytestmark = pytest.mark.slow
STOCK, BUYERS = 30, 40
PATIENCE_S = 40.0

SERVERS = {
    "uvicorn": lambda port: ["-m", "uvicorn", "web_app:app", "--workers", "4", "--port", str(port)],
    "gunicorn": lambda port: [
        "-m", "gunicorn", "web_app:app", "--preload", "--workers", "4", "--worker-class", "asgi",
        "--bind", f"127.0.0.1:{port}", "--graceful-timeout", "10",
    ],
    "gunicorn with uvicorn": lambda port: [
        "-m", "gunicorn", "web_app:app", "--workers", "4", "--worker-class", "uvicorn.workers.UvicornWorker", "--bind", f"127.0.0.1:{port}",
    ],
}  # fmt: skip


class Site:
    def __init__(self, port: int) -> None:
        self.port = port

    def ask(self, method: str, path: str) -> tuple[int, Any]:
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=PATIENCE_S)
        try:
            connection.request(method, path)
            response = connection.getresponse()
            return response.status, json.loads(response.read())
        finally:
            connection.close()

    def reports(self) -> list[tuple[str, int]]:
        """Return (tick, worker's pid) for each run of the report job."""
        status, told = self.ask("GET", "/reports")
        assert status == 200, told
        return [(tick, int(pid)) for tick, pid in told]

    def wait_until(self, condition: Callable[[], bool], reason: str) -> None:
        def is_met() -> bool:
            try:
                return condition()
            except OSError:  # the server is not up yet, or the worker that got the request has just exited
                return False

        wait_until(is_met, reason, timeout_s=PATIENCE_S, every_s=0.1)


@contextmanager
def serving(server: str, directory: Path) -> Iterator[Site]:
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    variables = {
        "PYTHONPATH": os.pathsep.join([str(EXAMPLES), *filter(None, sys.path)]),
        "STOCK": str(STOCK),
        "REPORT_EVERY_S": "1",
    }
    with running(directory, sys.executable, *SERVERS[server](port), **variables) as process:
        site = Site(port)
        site.wait_until(lambda: bool(site.reports()), "it serves and its job runs")
        yield site
        process.send_signal(signal.SIGTERM)
        assert process.wait(PATIENCE_S) in (0, -signal.SIGTERM)


@pytest.mark.parametrize("server", SERVERS)
def test_four_workers_sell_no_item_twice_and_run_each_tick_once(server: str, tmp_path: Path) -> None:
    with serving(server, tmp_path) as site, ThreadPoolExecutor(8) as buyers:
        sales = list(buyers.map(lambda _: site.ask("POST", "/buy"), range(BUYERS)))
        assert Counter(status for status, _ in sales) == {200: STOCK, 409: BUYERS - STOCK}
        assert sorted(sale["left"] for status, sale in sales if status == 200) == list(range(STOCK))
        assert len({sale["worker"] for _, sale in sales}) > 1
        site.wait_until(lambda: len(site.reports()) >= 4, "there are more reports")
        done = site.reports()
        assert len({tick for tick, _ in done}) == len(done), "a tick was run by two workers"
        if server == "uvicorn":
            return

        # The killed worker may be the one that runs the replica. In that case, another worker takes over the replica
        # too.
        last, reporter = done[-1]
        os.kill(reporter, signal.SIGKILL)
        site.wait_until(
            lambda: any(tick > last and pid != reporter for tick, pid in site.reports()), "others do the job"
        )
        assert site.ask("POST", "/buy")[0] == 409
