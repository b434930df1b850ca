"""Tests that a `multiprocessing` child finishes its work at exit, although it does not run `atexit` handlers."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = """
import multiprocessing, sys, threading, time
import tauraft


def work():
    cluster = tauraft.Cluster("/raft/x", preset="local")
    has_begun = threading.Event()

    @cluster.cron("@yearly", name="report", run_on="any", run_now=True)
    def report(tick):
        print("begun", flush=True)
        has_begun.set()
        time.sleep(0.5)
        print("ended", flush=True)

    cluster.start()
    has_begun.wait()


if __name__ == "__main__":
    process = multiprocessing.get_context(sys.argv[1]).Process(target=work)
    process.start()
    process.join()
"""


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
def test_a_process_that_multiprocessing_ends_finishes_its_work(tmp_path: Path, method: str) -> None:
    program = tmp_path / "program.py"
    program.write_text(PROGRAM)
    environment = {**os.environ, "TAURAFT_STATE_DIR": str(tmp_path / "state")}
    said = subprocess.run(
        [sys.executable, program, method], env=environment, capture_output=True, text=True, timeout=250
    )
    assert said.stdout.split() == ["begun", "ended"], said
