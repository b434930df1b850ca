"""Tests cron jobs with ``process="spawn"``. Each run starts an interpreter, so the rarer cases are in the soak tier."""

from __future__ import annotations

import importlib
import logging
import os
import signal
import subprocess
import sys
from contextlib import suppress
from functools import partial
from textwrap import dedent
from types import ModuleType

import anyio
import psutil
import pytest

import tauraft
from tauraft import errors
from tauraft.testing import MemoryCluster
from tests.polling import wait_until
from tests.processes import is_alive

pytestmark = pytest.mark.slow
soak = partial(pytest.param, marks=pytest.mark.soak)

HEAD = """
import logging, os, pathlib, signal, sys, threading, time, tauraft
HERE = pathlib.Path(__file__).parent
log = logging.getLogger("shop")
"""
MEMORY = 'tauraft.Cluster("/raft/test", storage="memory")'
MEMBER = 'tauraft.Cluster("/raft/test", data_dir=HERE / "data", discovery=[], expect=1)'


def source(text: str, cluster: str) -> str:
    return f'{HEAD}cluster = {cluster}\nspawned = cluster.cron("@yearly", name="job", process="spawn")\n{dedent(text)}'


@pytest.fixture
def application(tmp_path, monkeypatch):
    """Return a function that writes a module and imports it."""

    def load(text: str, cluster: str = MEMORY) -> ModuleType:
        (tmp_path / "spawned_shop.py").write_text(source(text, cluster))
        monkeypatch.syspath_prepend(tmp_path)
        return importlib.import_module("spawned_shop")

    yield load
    sys.modules.pop("spawned_shop", None)


def ended(cluster):
    wait_until(
        lambda: cluster.schedules.history("job")[0].state not in ("FIRED", "RUNNING"), "the run has ended", timeout_s=90
    )
    return cluster.schedules.history("job")[0]


def run(cluster):
    cluster.schedules.trigger("job")
    row = ended(cluster)
    return row.state, row.error or None


def test_a_module_that_starts_the_cluster_is_only_a_client_in_the_child(application):
    """Covers: SAFETY 87."""
    text = """
        @spawned
        def job(tick):
            assert "tauraft.node.host" not in sys.modules
            with cluster.lock("x"):
                cluster.kv.put("seen", f"{cluster.state} {cluster.leader.peer_id} {tick.job} {tick.attempt}")
        cluster.start()
    """
    cluster = application(text, MEMBER).cluster
    try:
        cluster.schedules.update("job", spec="@monthly")
        version = cluster.schedules.get("job").version
        assert run(cluster) == ("OK", None)
        assert cluster.get("seen").decode() == f"standby {cluster.peer_id} job 1"
        assert cluster.schedules.get("job").version == version
    finally:
        cluster.close()


def test_a_child_that_starts_the_cluster_takes_no_runs(application):
    """Covers: SAFETY 87."""
    text = """
        @spawned
        def job(tick):
            sent, submit = [], cluster.submit
            cluster.submit = lambda command, **options: (sent.append(command), submit(command, **options))[1]
            cluster.start()
            assert sent == []
    """
    with application(text, MEMBER).cluster as cluster:
        assert run(cluster) == ("OK", None)


def test_a_script_runs_the_declared_wrapper_without_a_fork_and_logs_once(tmp_path):
    text = """
        log.addHandler(logging.StreamHandler(sys.stdout))
        log.propagate = False
        log.addFilter(lambda record: print("filtered in", __name__) or True)
        def job(tick):
            log.debug("hidden")
            log.info("%s %s", cluster.lock("x").locked(), sys.argv[1:], extra={"odd": {(1, 2): threading.Lock()}})
        spawned(cluster.lock("x")(job))
        if __name__ == "__main__":
            os.register_at_fork(before=lambda: print("forked"))
            log.setLevel("INFO")
            with cluster:
                cluster.schedules.trigger("job")
                while (state := cluster.schedules.history("job")[0].state) in ("FIRED", "RUNNING"):
                    time.sleep(0.05)
                print(state, cluster.lock("x").locked())
    """
    (script := tmp_path / "script.py").write_text(source(text, MEMORY))
    done = subprocess.run([sys.executable, script, "word"], capture_output=True, text=True, timeout=100)
    assert done.stdout == "filtered in __main__\nTrue ['word']\nOK False\n", done.stderr


@pytest.mark.parametrize("declaration", ["@spawned\ndef job(tick): ...", soak("def job(tick): ...\nspawned(job)")])
def test_the_child_enters_an_import_cycle_where_its_parent_did_and_imports_no_outer_module(
    application, tmp_path, declaration
):
    (tmp_path / "spawned_app.py").write_text(source("from spawned_jobs import job", MEMORY))
    (tmp_path / "spawned_jobs.py").write_text(f"from spawned_app import spawned\n{declaration}")
    outer = f"assert os.getpid() == {os.getpid()}\nfrom spawned_app import cluster"
    try:
        with application(outer).cluster as cluster:
            assert run(cluster) == ("OK", None)
    finally:
        for name in ("spawned_app", "spawned_jobs"):
            sys.modules.pop(name, None)


def test_a_cancelled_child_leaves_its_wait_and_begins_no_other(application, caplog):
    text = """
        @spawned
        def job(tick):
            for name in ("x", "free"):
                try:
                    cluster.lock(name).acquire()
                except tauraft.LockLost:
                    log.exception("left %s", name)
    """
    with application(text).cluster as cluster, cluster.lock("x"):
        cluster.schedules.trigger("job")
        wait_until(lambda: cluster.lock("x").info().waiters, "the child waits", timeout_s=90)
        cluster.schedules.cancel("job")
        assert ended(cluster).state == "LOST"
    assert {"left x", "left free"} <= set(caplog.messages) and "Traceback" in caplog.text
    record = caplog.records[caplog.messages.index("left x")]
    assert record.exc_info is None and "LockLost" in record.exc_text


@pytest.mark.parametrize("library", ["asyncio", soak("trio")])
def test_a_coroutine_uses_an_async_cluster_under_the_library_of_its_parent(application, library):
    text = f"""
        @spawned
        async def job(tick):
            await sys.modules["{library}"].sleep(0.001)
            async with cluster.lock("x"):
                await cluster.kv.put("lost", str(await tick.lost.wait(0)))
    """

    async def story():
        async with application(text, MEMORY.replace("Cluster", "AsyncCluster")).cluster as cluster:
            async with cluster.kv.watch("lost") as changes:
                await cluster.schedules.trigger("job")
                await changes.next(90)
            assert await cluster.get("lost") == b"False"

    anyio.run(story, backend=library)


@pytest.mark.soak
@pytest.mark.parametrize("parent", ["standby", "local client", "remote client", "node"])
def test_the_child_reaches_the_cluster_of_each_kind_of_parent(application, tmp_path, parent):
    text = "@spawned\ndef job(tick): cluster.kv.put('k', 'v')\nwith cluster: pass"
    with tauraft.Cluster("/raft/test", data_dir=tmp_path / "data", discovery=[], expect=1) as member:
        made = {
            "standby": MEMBER,
            "local client": 'tauraft.Client("/raft/test", data_dir=HERE / "data")',
            "remote client": f'tauraft.Client("/raft/test", {member.addresses})',
            "node": '(node := tauraft.Node(data_dir=HERE / "data", discovery=[]).start()).cluster("/raft/test")',
        }
        module = application(text, made[parent])
        try:
            assert run(module.cluster.start()) == ("OK", None)
        finally:
            getattr(module, "node", module.cluster).close()
        assert member.get("k") == b"v"


@pytest.mark.soak
@pytest.mark.parametrize(
    ("body", "error"),
    [
        ("return threading.Lock()", None),
        ("threading.Thread(target=time.sleep, args=[600]).start()", None),
        ("raise type('Odd', (Exception,), {'lock': threading.Lock()})('no')", "Odd: no"),
        ("sys.exit(0)", None),
        ("os._exit(0)", None),
        ("os.kill(os.getpid(), 9)", "the process was killed by SIGKILL"),
    ],
)
def test_each_end_of_an_imported_function_is_recorded(application, body, error):
    module = application(f"def job(argument, tick): {body}")
    module.spawned(partial(module.job, 1))
    with module.cluster as cluster:
        assert run(cluster) == ("FAILED" if error else "OK", error)


@pytest.mark.soak
def test_the_child_of_a_memory_cluster_reaches_it(application):
    module = application("def job(tick): cluster.kv.put('k', 'v')")
    with MemoryCluster() as cluster:
        cluster.cron("@yearly", name="job", process="spawn")(module.job)
        assert run(cluster) == ("OK", None)
        assert cluster.get("k") == b"v"


@pytest.mark.soak
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has subreapers")
def test_the_child_shows_no_arguments_and_dies_with_its_parent(tmp_path):
    text = """
        @spawned
        def job(tick):
            import psutil, subprocess
            guard = psutil.Process().parent()
            assert "hunter2" not in str([(one.cmdline(), one.environ()) for one in (guard, psutil.Process())])
            daemon = subprocess.Popen(["sleep", "600"], start_new_session=True)
            print(guard.pid, os.getpid(), daemon.pid)
            guard.parent().kill()
            daemon.wait()
        if __name__ == "__main__":
            cluster.start().schedules.put("one", "@yearly", function="job", args={"key": "hunter2"}, run_now=True)
            time.sleep(60)
    """
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/__main__.py").write_text(source(text, MEMBER))
    done = subprocess.run([sys.executable, "-m", "shop", "hunter2"], cwd=tmp_path, capture_output=True, timeout=100)
    assert (done.returncode, len(done.stdout.split())) == (-signal.SIGKILL, 3), done.stderr
    wait_until(lambda: not any(is_alive(int(pid)) for pid in done.stdout.split()))


def test_a_run_survives_sigterm_at_every_moment_of_its_start(application, monkeypatch):
    guards = []

    class Signalled(subprocess.Popen):
        def __init__(self, *arguments, **options):
            super().__init__(*arguments, **options)
            self.terminate()
            guards.append(psutil.Process(self.pid))

    def has_ended():
        with suppress(psutil.NoSuchProcess):
            for worker in guards[0].children() if guards else ():
                worker.terminate()
        return cluster.schedules.history("job")[0].state not in ("FIRED", "RUNNING")

    with application("@spawned\ndef job(tick): tick.check()").cluster as cluster:
        monkeypatch.setattr(subprocess, "Popen", Signalled)
        cluster.schedules.trigger("job")
        wait_until(has_ended, "the run has ended", timeout_s=90)
        assert (ended(cluster).state, ended(cluster).attempts) == ("OK", 1)


def test_the_threads_of_imports_take_no_work_but_those_of_the_job_do(application):
    """Covers: SAFETY 87."""
    text = """
        from concurrent.futures import ThreadPoolExecutor
        taken, go, pool = [], threading.Event(), ThreadPoolExecutor(1)
        def claim(wait=lambda: None):
            wait()
            try:
                taken.append(bool(cluster.queue("q").claim()))
            except tauraft.QueueEmpty:
                taken.append(False)
        if tauraft.handle.Supervisor.is_in_child():
            pool.submit(claim).result()
            (late := threading.Thread(target=claim, args=[go.wait])).start()
        @spawned
        def job(tick):
            go.set()
            late.join()
            pool.submit(claim).result()
            (own := threading.Thread(target=claim)).start()
            own.join()
            assert taken == [False, False, True, True], taken
    """
    with application(text).cluster as cluster:
        cluster.queue("q").put_many(list("abcd"))
        assert run(cluster) == ("OK", None)


def test_a_job_under_a_lock_starts_the_cluster_as_usual_and_its_threads_outlast_it(application):
    text = """
        def later():
            threading.main_thread().join()
            cluster.kv.put("k", "v")
        @spawned
        @cluster.lock("x")
        def job(tick):
            with cluster:
                signal.raise_signal(signal.SIGTERM)
                threading.Thread(target=later).start()
            assert cluster.start().lock("x").locked()
            sys.exit(0)
    """
    cluster = application(text, MEMORY.replace(")", ", signals=True)")).cluster.start()
    try:
        assert (run(cluster), cluster.get("k")) == (("OK", None), b"v")
    finally:
        cluster.close()


def test_a_permanent_thread_is_cut_off_and_reported(application, caplog):
    text = "@spawned\ndef job(tick): threading.Thread(target=time.sleep, args=[600], name='mailer').start()"
    with application(text).cluster as cluster:
        assert run(cluster) == ("OK", None)
        assert "mailer" in ended(cluster).output and "mailer" in caplog.text


def test_an_error_is_logged_once_and_sentry_sees_a_record_in_one_process(application, caplog, monkeypatch):
    text = """
        @spawned
        def job(tick):
            from unittest.mock import Mock
            sys.modules["sentry_sdk"] = Mock()
            log.warning("seen in the child")
            1 / 0
    """
    seen, call = [], logging.Logger.callHandlers
    monkeypatch.setattr(logging.Logger, "callHandlers", lambda self, one: (seen.append(one.name), call(self, one)))
    with application(text).cluster as cluster:
        assert run(cluster)[0] == "FAILED"
    assert sum(record.levelno >= logging.ERROR for record in caplog.records) == 1
    assert "seen in the child" in caplog.messages and "shop" not in seen


LOOP = "for n in (0, 1):\n  def job(tick, n=n): assert n == 0\n  if n == 0 and {}: spawned({})"


@pytest.mark.parametrize(
    ("text", "error"),
    [
        (LOOP.format(True, "__import__('functools').partial(job)"), "None"),
        soak(LOOP.format(True, "job"), "None"),
        soak(LOOP.format("'pytest' in sys.modules", "job"), "did not declare"),
        soak("def job(tick): ...\nspawned(job)\ndef job(tick): 1 / 0", "None"),
        soak("def job(tick): ...\nspawned(job)\ndel job", "None"),
        soak("@spawned\ndef job(tick): ...\n'pytest' in sys.modules or sys.exit(0)", "was not called"),
        soak("@spawned\ndef job(tick): ...\n'pytest' in sys.modules or os._exit(0)", "exited before"),
    ],
)
def test_a_run_calls_the_declared_function_or_fails(application, text, error):
    with application(text).cluster as cluster:
        assert error in str(run(cluster)[1])


@pytest.mark.soak
@pytest.mark.parametrize("method", ["spawn", "forkserver"])
@pytest.mark.parametrize(("module", "first_line"), [("worker", "from . import __path__ as _"), ("__main__", "")])
def test_a_process_pool_works_in_the_main_module_of_a_package(tmp_path, method, module, first_line):
    text = f"""
        {first_line}
        import concurrent.futures, multiprocessing
        def part(): ...
        @spawned
        def job(tick):
            with concurrent.futures.ProcessPoolExecutor(1, multiprocessing.get_context("{method}")) as pool:
                pool.submit(part).result()
        if __name__ == "__main__":
            cluster.start().schedules.trigger("job")
            while (state := cluster.schedules.history("job")[0].state) in ("FIRED", "RUNNING"):
                time.sleep(0.05)
            print(state)
    """
    (tmp_path / "shop").mkdir()
    (tmp_path / f"shop/{module}.py").write_text(source(text, MEMBER))
    done = subprocess.run([sys.executable, "-m", f"shop.{module}"], cwd=tmp_path, capture_output=True, timeout=100)
    assert done.stdout == b"OK\n", done.stderr


# ---- declarations ----


@pytest.mark.parametrize(
    "text",
    [
        "spawned(lambda tick: None)",
        "def make():\n  @spawned\n  def job(tick): ...\nmake()",
    ],
)
def test_a_function_without_an_importable_name_is_refused(application, text):
    with pytest.raises(errors.InvalidArgument, match="top level of a module"):
        application(text)


def test_a_wrapper_that_an_import_would_not_apply_is_refused(application):
    module = application("def job(tick): ...")
    with pytest.raises(errors.InvalidArgument, match="top level of a module"):
        module.spawned(module.cluster.lock("x")(module.job))


@pytest.mark.parametrize(
    ("name", "text", "why"),
    [
        ("__main__", "@spawned\ndef job(tick): ...", "whole program again"),
        ("__main__", "if __name__ == '__main__':\n  @spawned\n  def job(tick): ...", "above that block"),
        ("__main__", "if __name__ == '__main__':\n  def job(tick): ...\n  spawned(job)", "above that block"),
        ("__main__", "del __file__\n@spawned\ndef job(tick): ...", "no source file"),
        ("loaded_by_path", "@spawned\ndef job(tick): ...", "not on sys.path"),
    ],
)
def test_a_function_that_an_import_does_not_reach_is_refused(tmp_path, monkeypatch, name, text, why):
    (script := tmp_path / "script.py").write_text(source(text, MEMORY))
    monkeypatch.setitem(sys.modules, name, module := ModuleType(name))
    module.__file__ = os.fspath(script)
    with pytest.raises(errors.InvalidArgument, match=why):
        exec(compile(script.read_text(), script, "exec"), vars(module))


@pytest.mark.parametrize("process", ["Spawn", 1, True])
def test_a_misspelt_option_is_refused(process):
    with pytest.raises(errors.InvalidArgument, match="must be"):
        MemoryCluster().cron("@yearly", name="job", process=process)(print)


def test_a_repeated_error_is_logged_without_its_traceback(application, caplog):
    with application("@spawned\ndef job(tick): 1 / 0").cluster as cluster:
        assert [run(cluster)[0] for _ in range(2)] == ["FAILED"] * 2
    first, second = [record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR]
    assert "Traceback" in first and "1 / 0" in first
    assert second.endswith("\nZeroDivisionError: division by zero (the same traceback was logged earlier)")
