"""Takes the console's screenshots in docs/pictures: ``python -m tools.screenshots``. It needs Chromium.

Three processes on loopback form a cluster and take turns with a lock. Each reports an invented host name, so that the
pictures look like a real deployment and do not show the name of this machine.
"""

from __future__ import annotations

import multiprocessing
import os
import secrets
import shutil
import socket
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from multiprocessing.synchronize import Barrier
from pathlib import Path
from typing import Final
from unittest.mock import patch

from playwright.sync_api import sync_playwright

import tauraft
import tauraft.http
from tauraft.types import Owner
from tauraft_primitives.console.messages import AdmitOperator, hash_of

PICTURES: Final = Path(__file__).parents[1] / "docs" / "pictures"
NAMESPACE: Final = "/raft/shop"
LOCK: Final = "ledger"
TIMEOUT_S: Final = 60.0
# For each host: the label of its process, and the reason and the duration in seconds of each of its holds.
WORK: Final = {
    "app-1": ("billing", [("invoice 20418", 2.0), ("monthly statements", TIMEOUT_S)]),
    "app-2": ("checkout", [("order 7731", 1.0), ("order 7732", TIMEOUT_S)]),
    "app-3": ("refunds", [("refund for order 7694", 3.0), ("refund for order 7702", TIMEOUT_S)]),
}


def work(host: str, directory: Path, started: Barrier) -> None:
    """Run one host's member and its holds, until the process is killed."""
    label, holds = WORK[host]
    with (
        patch.object(socket, "gethostname", return_value=host),
        tauraft.Cluster(NAMESPACE, data_dir=directory / host, expect=len(WORK), label=label) as cluster,
    ):
        cluster.sql("SELECT 1", timeout=TIMEOUT_S)  # the first query is slow, and the timeline needs one
        started.wait(TIMEOUT_S)
        time.sleep(0.3 * list(WORK).index(host))  # the hosts line up in the order of WORK
        for reason, duration_s in holds:
            with cluster.lock(LOCK, reason=reason):
                time.sleep(duration_s)


@contextmanager
def working_cluster(directory: Path) -> Iterator[tauraft.Client]:
    """Start the hosts, and yield a client once all of them have begun their work."""
    context = multiprocessing.get_context("spawn")
    started = context.Barrier(len(WORK) + 1)
    processes = [context.Process(target=work, args=(host, directory, started)) for host in WORK]
    for process in processes:
        process.start()
    try:
        started.wait(TIMEOUT_S)
        with tauraft.Client(NAMESPACE, data_dir=directory / "app-1") as client:
            yield client
    finally:
        for process in processes:
            process.kill()
            process.join()


def take_pictures(client: tauraft.Client, url: str, chromium: str) -> None:
    code = secrets.token_urlsafe()
    client.submit(AdmitOperator(hash_of(code), Owner(label="alice", host="laptop")))
    with sync_playwright() as playwright, playwright.chromium.launch(executable_path=chromium) as browser:
        page = browser.new_page(viewport={"width": 1280, "height": 880})
        page.goto(f"{url}/console/enter?code={code}")
        page.get_by_text("operator").wait_for()
        page.goto(f"{url}/console/locks?name={LOCK}")
        page.get_by_role("cell", name="monthly statements").wait_for()
        page.locator(".later figure").wait_for()
        for scheme in ("light", "dark"):
            page.emulate_media(color_scheme=scheme)
            page.screenshot(path=PICTURES / f"console-locks-desk-{scheme}.png")


def main() -> None:
    chromium = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
    if chromium is None:
        raise SystemExit("Chromium was not found on the PATH; Debian's package is called chromium")
    with tempfile.TemporaryDirectory() as directory:
        os.environ["TAURAFT_STATE_DIR"] = directory
        with working_cluster(Path(directory)) as client, tauraft.http.serve(client, "127.0.0.1:0") as server:
            time.sleep(sum(holds[0][1] for _, holds in WORK.values()) + 1)  # until each host has had its first turn
            take_pictures(client, server.url, chromium)


if __name__ == "__main__":
    main()
