"""Measures how fast the console's pages appear, and what an unused console costs an idle node.

    python -m benchmarks.console [--locks 100000] [--items 1000000] [--idle 60]

Chromium opens each page ten times, and reports the time from navigation to ``first-contentful-paint``. The idle cost
compares two `tauraft up` processes that run at the same time, one with `--http` and one without.
"""

from __future__ import annotations

import os
import secrets
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import click
from playwright.sync_api import sync_playwright

import tauraft
import tauraft.http
from tauraft_primitives.console.messages import Admit, hash_of
from tauraft_primitives.locks.messages import Acquire
from tauraft_primitives.queues.messages import Enqueue

PAGES = ("cluster", "locks", "locks?name=lock-50000", "queues", "queues?name=mail", "cron", "elections")
OPENED = 10
A_TRANSACTION = 500
PAINTED = "performance.getEntriesByName('first-contentful-paint')[0]?.startTime"


def fill(cluster: tauraft.Cluster, locks: int, items: int) -> None:
    for start in range(0, locks, A_TRANSACTION):
        numbers = range(start, min(start + A_TRANSACTION, locks))
        for number in numbers:
            cluster.submit_soon(Acquire(f"lock-{number}", attempt=number + 1, party=number + 1))
        cluster.kv.put("sent", str(numbers.stop).encode())
    for start in range(0, items, A_TRANSACTION):
        wanted = range(start, min(start + A_TRANSACTION, items))
        cluster.transaction(*(Enqueue("mail", b"a letter of some length") for _ in wanted))


def measure_paints(cluster: tauraft.Cluster, address: str) -> None:
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"))
        page = browser.new_context(bypass_csp=True).new_page()  # the CSP would block the script that reads timings
        code = secrets.token_urlsafe()
        cluster.submit(Admit(hash_of(code)))
        page.goto(f"http://{address}/console/enter?code={code}")
        page.wait_for_url("**/console/")
        for name in PAGES:
            found = []
            for _ in range(OPENED):
                page.goto(f"http://{address}/console/{name}")
                page.wait_for_function(PAINTED)
                found.append(page.evaluate(PAINTED))
            click.echo(f"{name:26} first paint {statistics.median(found):5.0f} ms, at most {max(found):5.0f} ms")
        browser.close()


@contextmanager
def running(directory: Path, *options: str) -> Iterator[int]:
    """Run a `tauraft up` node while the block runs, and yield its process id."""
    command = [sys.executable, "-m", "tauraft", "up", "/raft/idle", "--data-dir", str(directory), *options]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
    try:
        assert process.stdout is not None
        process.stdout.readline()
        yield process.pid
    finally:
        process.terminate()
        process.wait()


def used(pid: int) -> tuple[float, float]:
    """Return the processor seconds that a process has used, and its private memory in MB."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    seconds = (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
    memory = sum(
        int(line.split()[1])
        for line in Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
        if line.startswith("Private_")
    )
    return seconds, memory / 1_000


def measure_idle(seconds: float) -> None:
    with tempfile.TemporaryDirectory() as directory:
        plain, asked = Path(directory) / "plain", Path(directory) / "http"
        with running(plain) as without, running(asked, "--http", "127.0.0.1:0") as with_http:
            time.sleep(10)
            before = used(without), used(with_http)
            time.sleep(seconds)
            after = used(without), used(with_http)
    cores = [(late[0] - early[0]) / seconds for early, late in zip(before, after, strict=True)]
    more = after[1][1] - after[0][1]
    click.echo(f"idle: {cores[1]:.2%} of a core, {cores[0]:.2%} without the console; {more:.1f} MB more")


@click.command()
@click.option("--locks", default=100_000)
@click.option("--items", default=1_000_000)
@click.option("--idle", default=60.0, help="Seconds for which the idle console is measured.")
def main(locks: int, items: int, idle: float) -> None:
    """Measure how fast the console's pages appear, and what an unused console costs an idle node.

    The pages show a cluster with --locks held locks and --items queued items. The idle cost is measured over --idle
    seconds.
    """
    measure_idle(idle)
    with tauraft.Cluster("/raft/large", storage="memory", timeout=60) as cluster:
        fill(cluster, locks, items)
        held = {sample.name: sample.value for sample in cluster.metrics()}["tauraft_locks_held"]
        click.echo(f"{held:.0f} locks are held; {cluster.queue('mail').stats().ready} items wait")
        with tauraft.http.serve(cluster, "127.0.0.1:0") as server:
            measure_paints(cluster, server.address)


if __name__ == "__main__":
    main()
