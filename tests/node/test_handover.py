"""Tests a process that runs its host's node, and then uses up its file descriptors."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

import tauraft
from tauraft.node import handover
from tests.polling import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="the offer is a lock of Linux")]

NAMESPACE = "/raft/leak"
LASTING_S = 1.0
# The worker evaluates each line of its input, and prints the result.
WORKER = f"""
import os, resource, sys, threading, time, tauraft
from tauraft.node import handover
handover.LASTING_S, handover.POLL_S = {LASTING_S}, 0.1
resource.setrlimit(resource.RLIMIT_NOFILE, (256, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
leaked, is_leaking, turn = [], threading.Event(), threading.Lock()

def fill():
    try:
        while is_leaking.is_set():
            leaked.append(os.dup(0))
    except OSError:
        pass

def keep_leaking():
    while is_leaking.wait():
        with turn:
            fill()
        time.sleep(0.002)

def leak():
    is_leaking.set()
    fill()

def leak_once():
    leak()
    with turn:
        is_leaking.clear()

def leave(count):
    leak_once()
    for _ in range(count):
        os.close(leaked.pop())

def recover():
    with turn:
        is_leaking.clear()
        while leaked:
            os.close(leaked.pop())

threading.Thread(target=keep_leaking, daemon=True).start()
with tauraft.Cluster({NAMESPACE!r}, data_dir=sys.argv[1], discovery=[], expect=1, timeout=60) as cluster:
    cluster.counter("runs").add()
    for line in sys.stdin:
        print(eval(line), flush=True)
"""


@contextmanager
def worker(data_dir: Path) -> Iterator[Callable[[str], str]]:
    command = [sys.executable, "-c", WORKER, str(data_dir)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:

        def evaluate(expression: str) -> str:
            assert process.stdin is not None and process.stdout is not None
            print(expression, file=process.stdin, flush=True)
            return process.stdout.readline().strip()

        try:
            assert evaluate("cluster.state") in ("leader", "standby")
            yield evaluate
            assert process.communicate("recover()\n", timeout=60) and process.returncode == 0
        finally:
            process.kill()


def open_cluster(data_dir: Path) -> tauraft.Cluster:
    return tauraft.Cluster(NAMESPACE, data_dir=data_dir, discovery=[], expect=1, timeout=60)


def run_script(data_dir: Path, timeout_s: float = 60) -> int:
    client = tauraft.Client(NAMESPACE, data_dir=data_dir)
    try:
        return client.start(timeout_s).counter("runs").add()
    finally:
        client.close()


def test_a_standby_takes_the_node_from_a_leaking_process_which_can_run_it_again_later(tmp_path: Path) -> None:
    with worker(tmp_path) as leaking:
        with open_cluster(tmp_path) as healthy, healthy.lock("kept") as hold:
            leaking("leak()")
            assert run_script(tmp_path) == 2
            assert (healthy.state, leaking("cluster.state")) == ("leader", "standby")
            hold.verify()
            leaking("recover()")
            assert leaking("cluster.counter('runs').add()") == "3"
        assert leaking("cluster.counter('runs').add(), cluster.state") == "(4, 'leader')"


def test_a_process_at_its_limit_keeps_its_hold_with_the_descriptors_that_the_node_has_freed(tmp_path: Path) -> None:
    with worker(tmp_path) as leaking, open_cluster(tmp_path) as healthy:
        leaking("(hold := cluster.lock('kept').acquire()).verify()")
        leaking("leak_once()")
        run_script(tmp_path)
        assert leaking("hold.verify(), cluster.state") == "(None, 'standby')"
        assert healthy.lock("kept").try_acquire() is None


def test_a_shortage_that_keeps_nobody_waiting_causes_no_handover(tmp_path: Path) -> None:
    with worker(tmp_path) as leaking, open_cluster(tmp_path) as healthy:
        leaking("leak()")
        until_s = time.monotonic() + handover.POLL_S + 3 * LASTING_S
        wait_until(lambda: healthy.counter("runs").add() and time.monotonic() > until_s)
        assert leaking("cluster.state") == "leader"


def test_the_node_stays_if_its_standby_lacks_descriptors_too(tmp_path: Path) -> None:
    with worker(tmp_path) as holder, worker(tmp_path) as standby:
        standby("leak()")
        holder("leak()")
        with pytest.raises(tauraft.Unavailable):
            run_script(tmp_path, timeout_s=4 * LASTING_S)
        assert (holder("cluster.state"), standby("cluster.counter('runs').add()")) == ("leader", "3")


@pytest.mark.parametrize("spare", [0, 3])
def test_a_standby_that_lacks_descriptors_takes_over_after_its_shortage(tmp_path: Path, spare: int) -> None:
    with open_cluster(tmp_path) as holder, worker(tmp_path) as standby:
        standby(f"leave({spare})")
        holder.close()
        assert standby("time.sleep(1), cluster.state") == "(None, 'standby')"
        standby("recover()")
        assert standby("cluster.counter('runs').add(), cluster.state") == "(2, 'leader')"


def test_a_standby_with_few_but_enough_descriptors_takes_over_at_once(tmp_path: Path) -> None:
    with open_cluster(tmp_path) as holder, worker(tmp_path) as standby:
        standby("leave(10)")
        holder.close()
        assert standby("cluster.counter('runs').add(timeout=20), cluster.state") == "(2, 'leader')"


def test_a_standby_that_lacks_descriptors_leaves_the_node_to_a_new_process(tmp_path: Path) -> None:
    with open_cluster(tmp_path) as holder, worker(tmp_path) as standby:
        standby("leave(3)")
        holder.close()
        with open_cluster(tmp_path) as successor:
            assert (successor.state, standby("cluster.counter('runs').add()")) == ("leader", "2")
