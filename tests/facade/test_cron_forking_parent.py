"""Tests the warning about a parent that runs cron jobs beside its forked workers."""

from __future__ import annotations

import subprocess
import sys

import pytest

PROGRAM = """
import os, sys, tauraft

cluster = tauraft.Cluster("/raft/x", storage="memory", expect=1)
cluster.cron("@yearly", name="job")(lambda tick: None)
for step in cluster.close, lambda: None:
    cluster.start()
    step()
    for _ in range(2):
        if (child := os.fork()) == 0:
            cluster.start().close()
            os._exit(0)
        assert os.waitpid(child, 0)[1] == 0
        print("worker ended", file=sys.stderr, flush=True)
"""


@pytest.mark.slow
def test_only_the_first_worker_of_a_parent_that_still_runs_jobs_warns() -> None:
    ended = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr
    assert [part.count("runs cron jobs too") for part in ended.stderr.split("worker ended")] == [0, 0, 1, 0, 0]
