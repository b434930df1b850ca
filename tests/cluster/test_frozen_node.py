"""Stops the process of a real node with SIGSTOP, while other processes use its data directory. Covers: SAFETY 97."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tauraft.client.links.key_file import LOOK_S
from tauraft.keys import Key, Rank
from tests.cluster.harness import Processes, Worker

LIST_NETWORK_MODULES = """
import sys, tauraft
with tauraft.Cluster("/raft/test", data_dir=sys.argv[1]) as cluster, cluster.lock("a"):
    print(cluster.state, [name for name in sys.modules if "libp2p." in name or "detour.route" in name])
"""


def hold_a_lock(worker: Worker) -> None:
    worker.ask(f"globals().update(hold=cluster.lock('of-{worker.pid}').acquire())")


@pytest.mark.slow
def test_neighbours_keep_their_locks_while_the_node_is_frozen_and_then_taken_over(processes: Processes) -> None:
    holder, *_ = processes.nodes(3, expect=3)
    standby = processes.again(holder)
    neighbours = standby, processes.node(kind="Client", data_dir=holder.begun["data_dir"])
    node = holder.ask("cluster.peer_id")
    for worker in neighbours:
        hold_a_lock(worker)
    holder.stop()
    for worker in neighbours:
        worker.ask("hold.verify()")
    assert standby.ask("cluster.peer_id") == node != standby.ask("cluster.leader.peer_id")
    holder.kill()
    for worker in neighbours:
        assert worker.ask("cluster.status().peer_id") == node
        worker.ask("hold.verify()")
        assert "Traceback" not in worker.errors
    assert standby.ask("cluster.state") != "standby"


@pytest.mark.slow
def test_a_standby_of_a_healthy_node_does_not_import_the_transport(processes: Processes) -> None:
    holder, _ = processes.nodes(2, expect=2)
    command = [sys.executable, "-c", LIST_NETWORK_MODULES, holder.begun["data_dir"]]  # Workers have preloaded modules.
    assert subprocess.check_output(command, env=processes.environment, text=True, timeout=60) == "standby []\n"


@pytest.mark.soak
def test_a_standby_follows_key_rotations_before_and_during_a_detour(processes: Processes, tmp_path: Path) -> None:
    first, second, third = (Key(Rank.MEMBER, os.urandom(32)).encode() for _ in range(3))
    file = tmp_path / "key"
    file.touch(0o600)
    file.write_bytes(first)

    def rotate(old: bytes, new: bytes) -> None:
        for keys in ((old, new), (new, old), (new,)):
            file.write_bytes(b"\n".join(keys))
            time.sleep(3 * LOOK_S)

    holder, other, _ = processes.nodes(3, expect=3, key_file=str(file))
    standby = processes.again(holder)
    hold_a_lock(standby)
    rotate(first, second)
    holder.stop()
    standby.ask("hold.verify()")
    rotate(second, third)
    standby.ask("hold.verify()")
    assert standby.end() == 0
    other.ask(f"cluster.lock('of-{standby.pid}').acquire(timeout=1).token")
