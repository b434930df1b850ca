"""Tests that running jobs get ``shutdown_timeout`` to finish, however their process ends."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from datetime import timedelta
from pathlib import Path

import pytest

import tauraft
from tauraft.testing import MemoryCluster

LONG_S = 600  # a test that waits this long has failed

# The job can finish only after the shutdown has begun, and prints whether its run was still valid then.
PROGRAM = """
import asyncio, os, signal, threading, tauraft, tauraft.handle
began, closing = threading.Event(), threading.Event()

class Hooks:
    def on_closing(self):
        print("closing", flush=True)
        closing.set()

    def on_stop(self):
        print("stop, lost:", self.holder.session.lost.is_set(), flush=True)

class Work(Hooks, tauraft.handle.BackgroundWork): pass
class AsyncWork(Hooks, tauraft.handle.AsyncBackgroundWork): pass

def make(job_s, **options):
    cluster = tauraft.Cluster("/raft/x", storage="memory", **options)
    cluster.background(Work)

    @cluster.cron("@yearly", name="job")
    def job(tick):
        began.set()
        closing.wait()
        if not tick.lost.wait(job_s):
            print("finished", flush=True)

    return cluster

def begin(cluster):
    cluster.schedules.trigger("job")
    began.wait()
"""
FINISHED = ["closing", "finished", "stop, lost: False"]
CUT_OFF = ["closing", "stop, lost: False"]


def run(code: str, home: Path, shutdown_timeout: float) -> list[str]:
    variables = {"TAURAFT_STATE_DIR": str(home), "TAURAFT_SHUTDOWN_TIMEOUT": f"{shutdown_timeout}s"}
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM + code], capture_output=True, text=True, timeout=90, env=os.environ | variables
    )
    assert done.returncode == 0 and "Traceback" not in done.stderr, done.stderr
    return done.stdout.splitlines()


@pytest.mark.slow
@pytest.mark.parametrize(
    "code",
    [
        "begin(make(0.2).start())",
        pytest.param(
            "import multiprocessing as m; m.get_context('fork').Process(target=lambda: begin(make(0.2).start())).start()",
            marks=pytest.mark.slow,
        ),
        pytest.param(
            "with make(0.2, signals=True) as c: begin(c); signal.raise_signal(signal.SIGTERM)", marks=pytest.mark.slow
        ),
    ],
    ids=["exit", "multiprocessing", "sigterm"],
)
def test_a_job_finishes_between_on_closing_and_on_stop_when_its_process_ends(code: str, tmp_path: Path) -> None:
    assert run(code, tmp_path, LONG_S) == FINISHED


@pytest.mark.slow
def test_an_exit_cuts_a_job_off_after_the_shutdown_timeout(tmp_path: Path) -> None:
    assert run("begin(make(4).start())", tmp_path, 0.1) == CUT_OFF


@pytest.mark.slow
def test_an_exit_does_not_wait_for_a_job_whose_event_loop_has_stopped(tmp_path: Path) -> None:
    code = """
cluster = tauraft.AsyncCluster("/raft/x", storage="memory")
cluster.background(AsyncWork)
running = asyncio.Event()

@cluster.cron("@yearly", name="job")
async def job(tick):
    running.set()
    await asyncio.sleep(600)

async def main():
    await cluster.start()
    await cluster.schedules.trigger("job")
    await running.wait()

loop = asyncio.new_event_loop()
loop.run_until_complete(main())
"""
    assert run(code, tmp_path, LONG_S) == CUT_OFF


@pytest.mark.slow
@pytest.mark.parametrize(
    ("process", "main"),
    [
        (False, "asyncio.run(main(close=True))"),
        pytest.param("spawn", "asyncio.new_event_loop().run_until_complete(main(close=False))", marks=pytest.mark.slow),
    ],
    ids=["thread", "child"],
)
def test_a_plain_function_that_hangs_does_not_keep_an_asyncio_program_alive(
    process: bool | str, main: str, tmp_path: Path
) -> None:
    code = f"""
from functools import partial
from pathlib import Path
from tests.spawned_jobs import hang
cluster = tauraft.AsyncCluster("/raft/x", storage="memory")
cluster.background(AsyncWork)
pid_file = Path({str(tmp_path / "pid")!r})
cluster.cron("@yearly", name="job", run_now=True, process={process!r})(partial(hang, pid_file))

async def main(close):
    await cluster.start()
    while not pid_file.exists():
        await asyncio.sleep(0.01)
    if close:
        await cluster.close()

{main}
"""
    assert run(code, tmp_path, 0) == CUT_OFF


@pytest.mark.parametrize(("option", "argument"), [(0, None), (LONG_S, 0)])
def test_close_waits_for_its_argument_or_else_for_the_option_even_after_a_restart(
    option: float, argument: float | None
) -> None:
    cluster, began, was_lost = MemoryCluster(shutdown_timeout=option), threading.Event(), []

    @cluster.cron("@yearly", name="job")
    def job(tick: tauraft.Tick) -> None:
        began.set()
        was_lost.append(tick.lost.wait(4))
        ended.set()

    ended = threading.Event()
    cluster.start().close()
    cluster.start().schedules.trigger("job")
    assert began.wait(30)
    cluster.close(argument)
    assert ended.wait(30)
    assert was_lost == [True]


def test_clients_and_the_clusters_of_a_node_take_the_option(tmp_path: Path) -> None:
    minute = timedelta(minutes=1)
    assert tauraft.Client("/raft/x", shutdown_timeout=minute)._caller.shutdown_timeout == 60
    assert tauraft.Node(data_dir=tmp_path).cluster("/raft/x", shutdown_timeout=minute)._caller.shutdown_timeout == 60
