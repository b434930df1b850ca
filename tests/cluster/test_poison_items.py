"""Tests that an item that ends each of its workers at once becomes a dead letter. Covers: SAFETY 108."""

from __future__ import annotations

import socket
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

import tauraft

KEY = bytes(range(32))
WORKER = f"""
import os, sys, tauraft
address, data_dir = sys.argv[1:]
if address:
    client = tauraft.Client("/raft/test", address, encryption_key={KEY!r}, session_ttl=3)
else:
    client = tauraft.Client("/raft/test", data_dir=data_dir, encryption_key={KEY!r})
with client, client.queue("mail").claim(timeout=None):
    os._exit(7)
"""


@pytest.mark.parametrize(
    "is_local", [pytest.param(True, marks=pytest.mark.slow), pytest.param(False, marks=pytest.mark.soak)]
)
def test_an_item_kills_as_many_workers_as_it_has_attempts(is_local: bool, tmp_path: Path) -> None:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{probe.getsockname()[1]}"
    with ExitStack() as stack:
        options = {"listen": address, "encryption_key": KEY, "expect": 1, "data_dir": tmp_path}
        cluster = stack.enter_context(tauraft.Cluster("/raft/test", **options))
        workers = []
        for _ in range(4):
            command = [sys.executable, "-c", WORKER, "" if is_local else address, str(tmp_path)]
            workers.append(stack.enter_context(subprocess.Popen(command)))
            stack.callback(workers[-1].kill)
        mail, deadline = cluster.queue("mail", max_attempts=3), time.monotonic() + 60
        while cluster.sql("SELECT count(*) FROM tauraft_queues_waiters").rows[0][0] < len(workers):
            assert time.monotonic() < deadline, "the workers do not wait"
            time.sleep(0.1)
        mail.put("poison")
        while not mail.dead():
            assert time.monotonic() < deadline, "the item was not dead-lettered"
            time.sleep(0.1)
        assert mail.dead()[0].history == ("session lost",) * 3
        assert sorted(str(worker.poll()) for worker in workers) == ["7", "7", "7", "None"]
