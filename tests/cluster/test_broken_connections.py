"""Breaks real connections, child processes and system calls under large writes, and checks that the rest recovers.

The simulator replaces all of these. Here the members m0, m1 and m2 run on loopback. m0 shares its data directory with a
standby and a local client, and another client uses TCP. Each process runs the ``Agent`` of ``agent.py``.

The sleeps are the durations of faults. No test needs the product to finish something within one.
"""

from __future__ import annotations

import os
import shutil
import signal
import socket
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from typing import Any

import psutil
import pytest

import tauraft
from tests.cluster.agent import RECOVERY_S
from tests.cluster.harness import Processes, Worker, WorkerError
from tests.cluster.nodes import NAMESPACE
from tests.cluster.voters import ROLES
from tests.polling import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.alone, pytest.mark.timeout(600)]

KEY = bytes(range(32))
MEMBERS = ("m0", "m1", "m2")
# The ways in which a process ends, with the signals for a child. A stall fills the buffers before the process is killed.
ENDS = {"kill": [signal.SIGKILL], "close": [signal.SIGTERM], "stall": [signal.SIGSTOP, signal.SIGKILL]}
FAULTS = (*ENDS, "reset", "descriptors", "opens")


class Deployment:
    """The six processes, by name."""

    def __init__(self, processes: Processes) -> None:
        self.running: dict[str, Worker] = {}
        self._processes = processes
        with ExitStack() as held:
            ports = [held.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in MEMBERS]
        self._addresses = [f"localhost:{port}" for port in ports]  # a name, so that each dial needs a lookup
        shared = {"peers": self._addresses, "expect": 3, "history_bytes": 0}
        self._options: dict[str, dict[str, Any]] = {
            name: {"data_dir": str(processes.directory / name), "listen": [f"127.0.0.1:{port}"], **shared}
            for name, port in zip(MEMBERS, ports, strict=True)
        }
        self._options |= {
            "standby": self._options["m0"],
            "local": {"kind": "Client", "data_dir": self._options["m0"]["data_dir"]},
            "tcp": {"kind": "Client", "addresses": self._addresses},
        }

    def start(self, *names: str) -> None:
        """Start those of the named processes that are not running."""
        missing = [name for name in names if name not in self.running]
        for name in missing:
            self.running[name] = self._processes.begin(encryption_key=KEY.hex(), **self._options[name])
            module = "__import__('importlib').import_module('tests.cluster.agent')"
            self.running[name].send(f"kept.update(agent={module}.Agent(cluster, {name!r}))")
        for step in ("its start", "the start of its agent"):
            self._wait(missing, step)

    def call(self, call: str, *names: str) -> None:
        """Call a method of the agents in the named processes, all at once."""
        for name in names:
            self.running[name].send(f"kept['agent'].{call}")
        self._wait(names, call)

    def strike(self, victim: str, fault: str) -> None:
        if fault in ENDS:
            worker = self.running.pop(victim)
            if fault == "stall":
                worker.stop()
                time.sleep(1.5)
            elif fault == "close":
                worker.ask("cluster.close()", RECOVERY_S)
            worker.kill()
        elif fault == "descriptors":
            self.call("use_up_descriptors(8)", victim)
        elif fault == "reset":
            for _ in range(3):
                self.call("reset_connections()", victim)
                time.sleep(1)
        else:
            self.call(f"fail({fault!r})", victim)
            self.strike(victim, "reset")
            for call in ("query()", "spawn()", "snapshot()"):
                self.call(call, victim)

    def check_recovery(self) -> None:
        """Check that each survivor works, and that each member catches up and accepts clients on both listeners."""
        self.call("rest()", *self.running)
        self.call("check()", *self.running)
        if "m0" not in self.running:
            self.running["m0"] = self.running.pop("standby")  # it has taken over
        self.start(*MEMBERS)
        for name, address in zip(MEMBERS, self._addresses, strict=True):
            for target in ({"addresses": [address]}, {"data_dir": self._options[name]["data_dir"]}):
                tauraft.Client(NAMESPACE, encryption_key=KEY, **target).start(RECOVERY_S).close()
            self.call("lead()", name)  # only a member that has caught up can lead

    def _wait(self, names: Sequence[str], step: str) -> None:
        for name in names:
            try:
                self.running[name].answer(2 * RECOVERY_S)
            except WorkerError as error:
                raise AssertionError(
                    f"{name} failed in {step}: {error}\n{self.running[name].errors[-5_000:]}"
                ) from None


@pytest.fixture
def deployment(processes: Processes) -> Iterator[Deployment]:
    """All six processes, with m0 as the leader."""
    made = Deployment(processes)
    made.start(*MEMBERS)
    made.start("standby", "local", "tcp")
    wait_until(lambda: made.running["m0"].ask(ROLES) == ["voter"] * 3, "all members vote")
    made.call("lead()", "m0")
    yield made
    processes.end()
    for name in MEMBERS:  # pytest would keep gigabytes of logs and snapshots
        shutil.rmtree(processes.directory / name)


IN_CI = {("leader", "stall"), ("standby", "descriptors")}


@pytest.mark.parametrize(
    ("role", "fault"),
    [
        pytest.param(role, fault, marks=() if (role, fault) in IN_CI else pytest.mark.soak)
        for role in ("local", "tcp", "standby", "follower", "leader")
        for fault in (*FAULTS, "calls")
    ],
)
def test_all_recover_from_a_fault_during_large_writes(deployment: Deployment, role: str, fault: str) -> None:
    if role == "follower":
        deployment.call("lead()", "m1")
    victim, writers = ("m0", ["standby", "local", "tcp"]) if role in ("follower", "leader") else (role, [role])
    deployment.call("keep_writing()", *writers)
    deployment.strike(victim, fault)
    deployment.check_recovery()


@pytest.mark.soak
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("victim", ["m0", "m2"], ids=["sender", "receiver"])
def test_all_recover_from_a_fault_during_a_snapshot_transfer(deployment: Deployment, victim: str, fault: str) -> None:
    deployment.call("ignore_raft()", "m2")
    deployment.running["m2"].stop()
    time.sleep(5)  # the leader keeps its log for a member that it has heard recently
    deployment.call("outrun()", "m0")
    deployment.running["m2"].go_on()
    time.sleep(2)  # m2 drops the entries that were still on their way
    deployment.call("delay_next_snapshot()", "m2")
    if fault == "opens":
        deployment.call("fail('opens')", victim)
    deployment.call("hear_raft()", "m2")
    deployment.call("wait_for_snapshot()", "m2")
    if fault == "opens":
        time.sleep(15)  # each attempt gets one step further
    else:
        deployment.strike(victim, fault)
    deployment.check_recovery()


@pytest.mark.soak
@pytest.mark.parametrize("fault", ENDS)
def test_a_relaying_member_survives_the_end_of_its_client_and_its_peers(deployment: Deployment, fault: str) -> None:
    deployment.call("lead()", "m1")
    deployment.call("ignore_raft()", "m0")
    deployment.call("check()", "local")
    deployment.call("keep_writing()", "local", "standby")
    for victim in ("local", "m1", "m2"):
        deployment.strike(victim, fault)
    deployment.call("hear_raft()", "m0")
    deployment.start(*MEMBERS)
    deployment.check_recovery()


@pytest.mark.soak
@pytest.mark.parametrize("fault", ENDS)
def test_sql_answers_again_after_its_process_ends_under_load(deployment: Deployment, fault: str) -> None:
    deployment.call("keep_querying()", "local")
    (child,) = psutil.Process(deployment.running["m0"].pid).children()
    deployment.call("keep_writing()", "standby")
    for number in ENDS[fault]:
        os.kill(child.pid, number)
        time.sleep(1)
    deployment.call("query()", "local")
    deployment.check_recovery()


@pytest.mark.soak
@pytest.mark.parametrize("fault", ENDS)
def test_a_job_runs_again_after_its_process_ends_while_logging(deployment: Deployment, fault: str) -> None:
    deployment.call(f"spawn(*{list(map(int, ENDS[fault]))})", "standby")
    deployment.call("spawn()", "standby")
    deployment.check_recovery()
