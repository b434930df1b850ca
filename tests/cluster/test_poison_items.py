"""Tests that an item that ends each of its workers at once becomes a dead letter. Covers: SAFETY 108."""

from __future__ import annotations

import socket
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

import tauraft
from tests.polling import wait_until
from tools.quick_python import QuickPython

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
    (script := tmp_path / "worker.py").write_text(WORKER)
    data_dir = str(tmp_path / "node")
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{probe.getsockname()[1]}"
    with ExitStack() as stack:
        options = {"listen": address, "encryption_key": KEY, "expect": 1, "data_dir": data_dir}
        cluster = stack.enter_context(tauraft.Cluster("/raft/test", **options))
        workers = []
        for _ in range(4):
            command = [sys.executable, script, "" if is_local else address, data_dir]
            workers.append(stack.enter_context(QuickPython(command)))
            stack.callback(workers[-1].kill)
        mail, waiters = cluster.queue("mail", max_attempts=3), "SELECT count(*) FROM tauraft_queues_waiters"
        wait_until(lambda: cluster.sql(waiters).rows[0][0] == len(workers), "all workers wait", every_s=0.1)
        mail.put("poison")
        wait_until(mail.dead, "the item is dead-lettered", timeout_s=60)
        assert mail.dead()[0].history == ("session lost",) * 3
        # A process's socket closes before its parent can collect the exit code.
        wait_until(lambda: [worker.poll() for worker in workers].count(7) == 3, "three workers have died")
        assert [worker.poll() for worker in workers].count(None) == 1
