"""Tests that gunicorn's workers run the cron jobs of a cluster object that its master has started."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

APPLICATION = """
import os, pathlib, signal, tauraft

cluster, importer = tauraft.Cluster("/raft/x", data_dir="data", expect=1), os.getpid()
state = "before the hooks"

@cluster.cron("@every 1s", name="job")
def job(tick):
    if os.getpid() != importer:
        print("a worker runs the job", state, flush=True)
        os.kill(importer, signal.SIGTERM)
    elif pathlib.Path("master.pid").exists():
        print("the master runs the job", flush=True)

cluster.start()
application = print
"""
HOOKS = """
def post_worker_init(worker):
    import app
    app.state = "after the hooks"
"""
LAUNCHER = """
import app
from gunicorn.app.wsgiapp import run
run()
"""
HOOKS_WITHOUT_QUORUM = """
import os, signal, threading
from tauraft_primitives.cron import gunicorn_master

def post_worker_init(worker):
    import app
    gunicorn_master.START_WAIT_S, app.cluster.start = 0.1, threading.Event().wait
    worker.run = lambda: (print("the worker serves", flush=True), os.kill(app.importer, signal.SIGTERM))
"""
HOOKS_WITH_LATE_START = """
from tauraft_primitives.cron import gunicorn_master

gunicorn_master.START_WAIT_S = {wait_s}

def post_worker_init(worker):
    import app
    app.state, run = "after the hooks", worker.run
    def start_and_run():
        with app.cluster:
            app.cluster.kv.put("key", "value")
            print("the worker has started it", flush=True)
            run()
    worker.run = start_and_run
"""
APPLICATION_WITH_SILENT_JOB = """
import tauraft

cluster = tauraft.Cluster("/raft/x", data_dir="data", expect=1)
cluster.cron("@every 1s", name="job")(lambda tick: None)
cluster.start()
application = print
"""
HOOKS_WITH_BLOCK = """
import multiprocessing, os, signal, tauraft

def use(user):
    import app
    with app.cluster:
        app.cluster.kv.put("key", "value")
    try:
        app.cluster.kv.get("key")
    except tauraft.AlreadyClosed:
        print(user, "has closed it", flush=True)

def post_worker_init(worker):
    def use_and_stop():
        child = multiprocessing.get_context("fork").Process(target=use, args=["a child"])
        child.start()
        child.join()
        use("the worker")
        os.kill(os.getppid(), signal.SIGTERM)
    worker.run = use_and_stop
"""
STOP, UVICORN = "os.kill(master, signal.SIGTERM)", "uvicorn.workers.UvicornWorker"
APPLICATION_WITH_LIFESPAN = """
import contextlib, http.client, os, signal, threading, time, tauraft
from starlette.applications import Starlette

cluster, master = tauraft.Cluster("/raft/x", data_dir="data", expect=1), os.getpid()
serving, stopping = threading.Event(), threading.Event()

@cluster.cron("@every 1s", name="job")
def job(tick):
    if os.getpid() != master and serving.is_set() and not stopping.is_set():
        {stop}
        stopping.wait()
        time.sleep(0.5)
        os.kill(os.getpid(), signal.SIGTERM)  # the master repeats it during a reload
        time.sleep(0.5)
        print("the job has finished", flush=True)

def request():
    connection = http.client.HTTPConnection("127.0.0.1", port)
    connection.request("GET", "/")
    connection.getresponse().read()
    connection.close()

@contextlib.asynccontextmanager
async def lifespan(app):
    with {block}:
        serving.set()
        yield
        stopping.set()
    print("the lifespan has ended", flush=True)
    os.kill(master, signal.SIGTERM)

cluster.start()
application = Starlette(lifespan=lifespan)
"""
HOOKS_WITH_PORT = """
def post_worker_init(worker):
    import app
    app.port = worker.sockets[0].getsockname()[1]
"""
HOOKS_WITH_THREAD = """
import threading

def post_worker_init(worker):
    import app
    app.state = "after the hooks"
    threading.Thread(target=app.cluster.start).start()
"""
HOOKS_OF_ANOTHER_USER = """
def post_worker_init(worker):
    import app
    def start():
        raise PermissionError("data")
    app.cluster.start = start
"""
ASYNC_APPLICATION = """
import asyncio, tauraft

cluster = tauraft.AsyncCluster("/raft/x", storage="memory")
cluster.cron("@yearly", name="job")(print)
asyncio.new_event_loop().run_until_complete(cluster.start())
application = print
"""


def serve(folder: Path, application: str, hooks: str, arguments: str) -> subprocess.CompletedProcess[str]:
    for name, text in (("app.py", application), ("gunicorn.conf.py", hooks), ("launcher.py", LAUNCHER)):
        (folder / name).write_text(text)
    options = ["--bind=127.0.0.1:0", "--no-control-socket", "--pid=master.pid", "app"]
    command = [sys.executable, *arguments.split(), *options]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False, timeout=60)


@pytest.mark.parametrize(
    ("hooks", "arguments"),
    [
        pytest.param(HOOKS, "-m gunicorn --preload", id="preload"),
        pytest.param(HOOKS + "    app.cluster.start()", "-m gunicorn --preload", id="a hook starts it again"),
    ],
)
def test_only_a_worker_runs_the_jobs_of_a_preloaded_application(tmp_path: Path, hooks: str, arguments: str) -> None:
    ended = serve(tmp_path, APPLICATION, hooks, arguments)
    assert (ended.returncode, set(ended.stdout.splitlines())) == (0, {"a worker runs the job after the hooks"}), ended


@pytest.mark.parametrize("wait_s", [60, 0], ids=["after its own start", "during its own start"])
def test_the_application_can_start_the_object_in_a_worker_after_the_hooks(tmp_path: Path, wait_s: int) -> None:
    ended = serve(tmp_path, APPLICATION, HOOKS_WITH_LATE_START.format(wait_s=wait_s), "-m gunicorn --preload")
    assert ended.returncode == 0 and "started already" not in ended.stderr, ended
    assert "the worker has started it" in ended.stdout and "a worker runs the job" in ended.stdout, ended


def test_a_with_block_leaves_the_object_open_in_a_worker_but_not_in_its_child(tmp_path: Path) -> None:
    ended = serve(tmp_path, APPLICATION_WITH_SILENT_JOB, HOOKS_WITH_BLOCK, "-m gunicorn --preload")
    assert ended.returncode == 0 and "Traceback" not in ended.stderr, ended
    assert "a child has closed it" in ended.stdout and "the worker has closed it" not in ended.stdout, ended


@pytest.mark.parametrize(
    ("stop", "worker"),
    [(STOP, UVICORN), ("request()", f"{UVICORN} --max-requests=1"), (STOP, "asgi")],
    ids=["uvicorn", "uvicorn after its last request", "gunicorn's own worker"],
)
def test_a_with_block_in_a_lifespan_waits_for_the_running_job(tmp_path: Path, stop: str, worker: str) -> None:
    application = APPLICATION_WITH_LIFESPAN.format(stop=stop, block="cluster")
    ended = serve(tmp_path, application, HOOKS_WITH_PORT, f"-m gunicorn --preload -k {worker}")
    assert ended.returncode == 0 and ended.stdout.startswith("the job has finished\nthe lifespan has ended"), ended


def test_a_uvicorn_worker_without_a_with_block_waits_for_the_running_job_at_its_exit(tmp_path: Path) -> None:
    application = APPLICATION_WITH_LIFESPAN.format(stop=STOP, block="contextlib.nullcontext()")
    application += "import atexit; atexit.register(print, 'an exit handler runs')"
    ended = serve(tmp_path, application, "", f"-m gunicorn --preload -k {UVICORN}")
    assert ended.returncode == 0 and "the job has finished" in ended.stdout, ended
    assert ended.stdout.count("an exit handler runs") == 1, ended  # only in the master


def test_a_hook_can_start_the_object_in_a_thread(tmp_path: Path) -> None:
    ended = serve(tmp_path, APPLICATION, HOOKS_WITH_THREAD, "-m gunicorn --preload")
    assert ended.returncode == 0 and "Traceback" not in ended.stderr, ended


def test_a_launcher_leaves_its_jobs_to_the_workers_once_it_has_become_the_master(tmp_path: Path) -> None:
    """The launcher runs the node, so it would get every run."""
    ended = serve(tmp_path, APPLICATION, HOOKS, "launcher.py")
    assert (ended.returncode, ended.stdout.splitlines()[-1]) == (0, "a worker runs the job after the hooks"), ended


def test_a_worker_serves_while_its_start_waits_for_a_quorum(tmp_path: Path) -> None:
    ended = serve(tmp_path, APPLICATION, HOOKS_WITHOUT_QUORUM, "-m gunicorn --preload")
    assert "the worker serves" in ended.stdout and "is still starting" in ended.stderr, ended


def test_a_worker_that_cannot_start_the_object_says_why_it_has_tried(tmp_path: Path) -> None:
    ended = serve(tmp_path, APPLICATION, HOOKS_OF_ANOTHER_USER, "-m gunicorn --preload")
    assert ended.returncode and "start it only in the hook post_worker_init" in ended.stderr, ended


def test_an_async_cluster_with_jobs_that_is_open_in_the_master_is_refused(tmp_path: Path) -> None:
    ended = serve(tmp_path, ASYNC_APPLICATION, "", "-m gunicorn --preload")
    assert ended.returncode and "start the object only in the application's lifespan" in ended.stderr, ended
