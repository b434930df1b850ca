"""Tests the rows of docs/integrations/where-it-runs.md with the real programs. `minutes.py` covers reloads and kills of servers."""

from __future__ import annotations

import http.client
import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest

from tests.examples.programs import environment, running
from tests.polling import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]
PATIENCE_S = 250.0
BIN = Path(sys.executable).parent


def lines(file: Path) -> list[str]:
    return file.read_text().splitlines() if file.exists() else []


PRELOADED = """
import tauraft

cluster = tauraft.Cluster("/raft/x").start()


def application(environ, start_response):
    start_response("200 OK", [])
    return [str(cluster.counter("visits").add()).encode()]
"""


def test_a_gunicorn_worker_can_restart_a_preloaded_cluster_after_the_fork(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(PRELOADED)
    (tmp_path / "gunicorn.conf.py").write_text(
        "def post_fork(server, worker):\n    import shop\n\n    shop.cluster.start()\n"
    )
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{free.getsockname()[1]}"

    def visit() -> bytes:
        connection = http.client.HTTPConnection(address, timeout=PATIENCE_S)
        try:
            connection.request("GET", "/")
            return connection.getresponse().read()
        except ConnectionError:  # the server is not listening yet
            return b""
        finally:
            connection.close()

    with running(tmp_path, BIN / "gunicorn", "shop:application", "--preload", "--workers", 2, "--bind", address):
        wait_until(lambda: visit() == b"1", "a worker serves", timeout_s=PATIENCE_S, every_s=0.05)
        assert [visit(), visit()] == [b"2", b"3"]


TASKS = """
import os, pathlib, threading, time
import billiard.pool, tauraft
from celery import Celery
from celery.signals import worker_process_init

app = Celery("shop", broker="filesystem://")
app.conf.broker_transport_options = {"data_folder_in": "tasks", "data_folder_out": "tasks", "control_folder": "control"}
cluster = tauraft.Cluster("/raft/x")
has_begun, is_closing = threading.Event(), threading.Event()


@worker_process_init.connect
def start(**signal):
    cluster.start()
    threading.Thread(target=notice_the_close, daemon=True).start()


def notice_the_close():
    try:
        cluster.queue("empty").claim(timeout=None)
    except tauraft.AlreadyClosed:
        pathlib.Path(f"closing-{os.getpid()}").touch()
        is_closing.set()


def supervise(thread, body=billiard.pool.Supervisor.body):
    # Linux kills the second process when this thread, which forked it, ends. Make that happen during its close.
    body(thread)
    while len(list(pathlib.Path().glob("closing-*"))) < 2:
        time.sleep(0.01)


billiard.pool.Supervisor.body = supervise


def note(word):
    with open("done", "a") as done:
        print(word, file=done)


@cluster.cron("@every 1s", name="report", run_on="any")
def report(tick):
    note(f"begun {tick.scheduled_at.timestamp()}")
    has_begun.set()
    is_closing.wait()
    time.sleep(1.2)  # the supervisor checks every 0.8 s whether it should end
    note(f"ended {tick.scheduled_at.timestamp()}")


@app.task
def work():
    has_begun.wait()
    note("task")
"""


def test_a_celery_pool_process_finishes_its_cron_tick_before_it_exits(tmp_path: Path) -> None:
    """Both pool processes are running a cron tick when they are due to exit.

    The first exits after its only task, and the second when the worker gets SIGTERM.
    """
    for name in ("tasks", "control"):
        (tmp_path / name).mkdir()
    (tmp_path / "shop.py").write_text(TASKS)
    done = tmp_path / "done"
    worker = [BIN / "celery", "-A", "shop", "worker", "--concurrency", 1, "--max-tasks-per-child", 1]
    call = [BIN / "celery", "-A", "shop", "call", "shop.work"]
    with running(tmp_path, *worker) as process:
        subprocess.run(call, cwd=tmp_path, env=environment(tmp_path), check=True, capture_output=True)
        wait_until(
            lambda: sum(line.startswith("begun") for line in lines(done)) > 1,
            "the next process has begun",
            timeout_s=PATIENCE_S,
            every_s=0.05,
        )
        process.send_signal(signal.SIGTERM)
        process.wait(PATIENCE_S)
    ticks = [line.split() for line in lines(done) if line != "task"]
    assert [what for what, _ in ticks] == ["begun", "ended"] * 2
    assert len({at for _, at in ticks}) == 2, "a tick was run again"


DJANGO_APPLICATION = """
import tauraft
from django.apps import AppConfig

cluster = tauraft.Cluster("/raft/x")


class Shop(AppConfig):
    name = "shop"

    def ready(self):
        cluster.start()
"""


def test_django_commands_use_the_cluster_and_keep_its_data_between_runs(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(DJANGO_APPLICATION)
    (tmp_path / "conf.py").write_text("SECRET_KEY = 'x'\nINSTALLED_APPS = ['shop.Shop']\n")
    command = [sys.executable, "-m", "django", "shell", "--settings=conf", "-c"]
    for count in (1, 2):
        said = subprocess.run(
            [*command, "import shop; print('now', shop.cluster.counter('commands').add())"],
            cwd=tmp_path, env=environment(tmp_path), capture_output=True, text=True, timeout=PATIENCE_S,
        )  # fmt: skip
        assert said.returncode == 0 and f"now {count}" in said.stdout, said


DJANGO_TESTS = """
from django.core.cache import cache
from django.test import SimpleTestCase

import tauraft

cluster = tauraft.Cluster("/raft/x")


class Shared(SimpleTestCase):
    def test_cache(self):
        cache.set("k", 1)
        self.assertEqual(cache.incr("k"), 2)


class Own(SimpleTestCase):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.enterClassContext(cluster)

    def test_counter(self):
        self.assertEqual(cluster.counter("n").add(), 1)


class Another(Own):
    pass
"""
SETTINGS = """
SECRET_KEY = "x"
CACHES = {"default": {"BACKEND": "tauraft_integrations.django.cache.TauraftCache", "LOCATION": "tauraft:///shop"}}
"""


@pytest.mark.parametrize("processes", [1, 2])
def test_django_tests_have_a_cluster_in_memory_in_each_process(tmp_path: Path, processes: int) -> None:
    (tmp_path / "tests.py").write_text(DJANGO_TESTS)
    (tmp_path / "conf.py").write_text(SETTINGS)
    said = subprocess.run(
        [sys.executable, "-m", "django", "test", "--settings=conf", f"--parallel={processes}"],
        cwd=tmp_path, env=environment(tmp_path), capture_output=True, text=True, timeout=PATIENCE_S,
    )  # fmt: skip
    assert said.returncode == 0 and "Ran 3 tests" in said.stderr, said.stderr


XDIST_TESTS = """
import pytest
import tauraft


@pytest.mark.parametrize("number", range(2))
def test_own(tauraft_cluster, number):
    assert tauraft_cluster.counter("own").add() == 1


@pytest.fixture(scope="session")
def cluster():
    with tauraft.Cluster("/raft/shared") as cluster:
        yield cluster


@pytest.mark.parametrize("number", range(2))
def test_shared(cluster, number):
    with open("counts", "a") as counts:
        print(cluster.counter("shared").add(), file=counts)
"""


def test_workers_of_pytest_xdist_share_a_cluster_or_have_their_own(tmp_path: Path) -> None:
    (tmp_path / "test_shop.py").write_text(XDIST_TESTS)
    said = subprocess.run(
        [sys.executable, "-m", "pytest", "-n2", "-q", "--rootdir=."],
        cwd=tmp_path, env=environment(tmp_path), capture_output=True, text=True, timeout=PATIENCE_S,
    )  # fmt: skip
    assert said.returncode == 0, said.stdout
    assert sorted(lines(tmp_path / "counts")) == ["1", "2"]


PROGRAM = """
import tauraft, time

with tauraft.Cluster("/raft/x", signals=True) as cluster, cluster.lock("l"):
    print("ready", flush=True)
    while True:
        time.sleep(0.1)
"""
AS_PROCESS_1 = ("unshare", "--pid", "--mount-proc", "--fork", "--kill-child")


@pytest.mark.skipif(
    shutil.which("unshare") is None or subprocess.run([*AS_PROCESS_1, "true"], capture_output=True).returncode != 0,
    reason="needs the right to make process namespaces",
)
@pytest.mark.parametrize(
    "command",
    [
        [sys.executable, "program.py"],
        [sys.executable, "-m", "tauraft", "up", "/raft/x"],
    ],
    ids=["program", "up"],
)
def test_sigterm_cleanly_ends_a_program_that_runs_as_pid_1(tmp_path: Path, command: Sequence[str]) -> None:
    """Linux delivers a signal to process 1 only if it has a handler. Without one, Docker would kill it after 10 s."""
    (tmp_path / "program.py").write_text(PROGRAM)
    with running(tmp_path, *AS_PROCESS_1, *command) as unshare:
        wait_until(lambda: lines(tmp_path / "log"), "it works", timeout_s=PATIENCE_S, every_s=0.05)
        (child,) = Path(f"/proc/{unshare.pid}/task/{unshare.pid}/children").read_text().split()
        os.kill(int(child), signal.SIGTERM)
        assert unshare.wait(PATIENCE_S) == 0
