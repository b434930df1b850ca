"""Tests the warning about cron jobs in gunicorn's master."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

APPLICATION = """
import tauraft

cluster = tauraft.Cluster("/raft/x", storage="memory", expect=1)
cluster.cron("@yearly", name="job")(lambda tick: None)
cluster.start()
application = print
"""
CONFIGURATION = """
import os, signal

def post_worker_init(worker):
    os.kill(worker.ppid, signal.SIGTERM)
"""


@pytest.mark.slow
@pytest.mark.parametrize(("options", "warnings"), [(["--preload"], 1), ([], 0)])
def test_only_gunicorns_master_warns_about_its_jobs(tmp_path: Path, options: list[str], warnings: int) -> None:
    (tmp_path / "app.py").write_text(APPLICATION)
    (tmp_path / "gunicorn.conf.py").write_text(CONFIGURATION)
    command = [sys.executable, "-m", "gunicorn", "--bind=127.0.0.1:0", "--no-control-socket", *options, "app"]
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (ended.returncode, ended.stderr.count("runs cron jobs too")) == (0, warnings), ended.stderr
