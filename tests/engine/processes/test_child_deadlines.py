"""Tests that a child process ends at its deadline without the help of its parent."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from contextlib import contextmanager
from functools import partial

import pytest

from tauraft import errors
from tauraft.engine.bridge import SignalState
from tauraft.handle import Supervisor
from tauraft_plugins.cron.fsm import Cron
from tests import spawned_jobs
from tests.facade.facades import blocking
from tests.polling import wait_until
from tests.processes import is_alive
from tests.server.service.machine_replica import MachineHost

pytestmark = pytest.mark.slow
PAST = 0.001


class FrozenTenure:
    """A tenure whose process never notices the loss."""

    def __init__(self, deadline=float("inf")):
        self.state, self.deadline = SignalState(None), deadline

    @contextmanager
    def sharing_deadline(self, write):
        self.move_deadline = write
        write(self.deadline)
        yield


@pytest.mark.parametrize("name", ["SIGTERM", "SIGKILL"])
def test_the_guard_ends_a_command_at_its_deadline(name):
    """Covers: SAFETY 101."""
    supervisor, tenures = Supervisor("c", 60), {"SIGTERM": FrozenTenure(), "SIGKILL": FrozenTenure()}
    supervisor.bind(*tenures.values())
    command = ["sh", "-c", "echo; exec sleep 10"]
    code = supervisor.run_command(command, env=os.environ, on_output=lambda *_: tenures[name].move_deadline(PAST))
    assert (code, supervisor.has_expired, supervisor.got_sigterm) == (-signal.Signals[name], True, False)


def test_nothing_starts_after_the_deadline(tmp_path):
    supervisor = Supervisor("c", 60)
    supervisor.bind(FrozenTenure(PAST))
    assert supervisor.run_command(["touch", str(tmp_path / "ran")], env=os.environ) != 0
    assert supervisor.has_expired and not (tmp_path / "ran").exists()


def test_a_function_sees_its_deadline_without_a_signal_and_cleans_up_undisturbed(tmp_path):
    """Covers: SAFETY 101."""
    load = partial(partial, spawned_jobs.clean_up_after_the_deadline, tmp_path / "cleaned")
    assert Supervisor("f", 60).spawn_function(load, errors.LockLost("stop")) == (0, "LockLost: stop")
    assert (tmp_path / "cleaned").exists()


def test_each_renewal_extends_the_shared_deadline():
    """Covers: SAFETY 101."""
    with blocking(MachineHost([Cron]), session_ttl=600) as cluster:
        caller, shared = cluster._caller, []
        tenure = cluster.tenure(ttl=60, started=cluster.now(), renewal=None)
        with tenure.sharing_deadline(shared.append):
            tenure.restart(ttl=6_000, started=cluster.now())
            caller.post_if_open(caller.session._renew, caller.now_ns())
            wait_until(lambda: tenure.deadline > shared[1], "the session is renewed")
            cluster.schedules.list()  # the engine finishes the renewal first
        assert shared[0] < shared[1] < shared[-1] == tenure.deadline
        assert not caller.session.renewal_hooks


PROGRAM = """
import os, time, tauraft, tauraft.cli
cluster = tauraft.Cluster("/raft/test", storage="memory", discovery=[], expect=1, session_ttl=5)
def job(tick):
    print(os.getpid(), flush=True)
    time.sleep(600)
if __name__ == "__main__":
    cluster.start()
    {}
    time.sleep(600)
"""
JOB = 'cluster.cron("@yearly", name="job", process="spawn", run_now=True)(job)'
COMMAND = 'tauraft.cli.run_while_held(cluster.lock("x").acquire(), ["sh", "-c", "echo $$; exec sleep 600"], what="x")'


@pytest.mark.parametrize(
    "work", [pytest.param(JOB, id="job"), pytest.param(COMMAND, id="lock", marks=pytest.mark.soak)]
)
def test_a_frozen_parent_loses_its_child(tmp_path, work):
    """Covers: SAFETY 101."""
    (script := tmp_path / "script.py").write_text(PROGRAM.format(work))
    with subprocess.Popen([sys.executable, script], stdout=subprocess.PIPE) as parent:
        try:
            child = int(parent.stdout.readline())
            parent.send_signal(signal.SIGSTOP)
            wait_until(lambda: not is_alive(child), "the child has ended", timeout_s=60)
        finally:
            parent.kill()
