"""Tests, with real processes and sockets, that cron distinguishes a frozen voter from a dead one."""

from __future__ import annotations

import socket
import subprocess
import sys
from contextlib import ExitStack

import pytest

import tauraft
from tests.polling import wait_until
from tools.quick_python import QuickPython

# With ``os.kill``, the main thread would get the signal, and the job could finish before the process stops.
MEMBER = """
import signal, sys, tauraft
directory, address, *peers = sys.argv[1:]
cluster = tauraft.Cluster("/raft/app", data_dir=directory, listen=[address], peers=peers, expect=3, session_ttl=6, timeout=60)
cluster.cron("@yearly", name="job")(lambda tick: tick.attempt == 1 and signal.raise_signal(signal.SIGSTOP))
with cluster:
    print(flush=True)
    sys.stdin.read()
"""


@pytest.mark.slow
def test_a_repeat_waits_while_its_voter_is_frozen_and_begins_once_it_is_killed(tmp_path):
    (script := tmp_path / "member.py").write_text(MEMBER)
    with ExitStack() as stack:
        sockets = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(3)]
        peers = [f"127.0.0.1:{one.getsockname()[1]}" for one in sockets]
    with ExitStack() as stack:
        members = {}
        for number, address in enumerate(peers):
            command = [sys.executable, script, str(tmp_path / str(number)), address, *peers]
            member = stack.enter_context(QuickPython(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
            stack.callback(member.kill)
            members[member.pid] = member
        assert all(member.stdout.readline() for member in members.values())
        client = stack.enter_context(tauraft.Client("/raft/app", peers, session_ttl=60, timeout=60))
        wait_until(lambda: client.status().failures_tolerated, "all three members vote", timeout_s=60)
        client.schedules.trigger("job")
        wait_until(lambda: "stalled a voter" in (client.schedules.get("job").problem or ""), "it waits", timeout_s=60)
        (row,) = wait_until(lambda: [row for row in client.schedules.history("job") if row.attempts == 1], "it rests")
        members[row.runner.pid].kill()
        wait_until(lambda: client.schedules.history("job")[0].state == "OK", "it is repeated", timeout_s=60)
