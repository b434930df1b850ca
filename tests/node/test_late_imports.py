"""Tests what a node leaves out of its start, and that importing it later is safe."""

from __future__ import annotations

import json
import sys
import threading
from importlib import import_module, invalidate_caches
from types import SimpleNamespace

import pytest
import trio

import tauraft
from tauraft.node import host, remaining_imports
from tauraft.util import late_imports
from tests.project.fresh_process import in_fresh_process

OPEN = """
import json, os, sys, time, tauraft
from tauraft.node import remaining_imports
remaining_imports.BEGIN_AFTER_S = {begin_after_s}
os.environ["TAURAFT_STATE_DIR"] = {folder!r} + "/state"
sys.path.append({folder!r})
cluster = tauraft.Cluster("/raft/late", data_dir={folder!r} + "/data", discovery=[], expect=1, timeout=60).start()
"""


def with_cluster(folder, code, begin_after_s=1e6):
    return in_fresh_process(OPEN.format(folder=str(folder), begin_after_s=begin_after_s) + code)


@pytest.fixture
def late_module(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    yield tmp_path / "late_module.py"
    sys.modules.pop("late_module", None)


@pytest.mark.slow
def test_a_module_that_is_being_imported_can_be_the_first_to_use_a_plugin(tmp_path):
    (tmp_path / "application.py").write_text("from __main__ import cluster\ncluster.queue('q').put(b'')", "utf-8")
    loaded = json.loads(with_cluster(tmp_path, "import application; print(json.dumps(list(sys.modules)))"))
    assert {name.split(".")[1] for name in loaded if name.startswith("tauraft_plugins.")} <= {"queues", "console"}


@pytest.mark.slow
def test_a_standby_starts_without_the_code_of_a_member(tmp_path, monkeypatch):
    monkeypatch.setenv("TAURAFT_STATE_DIR", str(tmp_path / "state"))
    with tauraft.Cluster("/raft/late", data_dir=tmp_path / "data", discovery=[], expect=1):
        loaded = json.loads(with_cluster(tmp_path, "cluster.kv.put('a', b''); print(json.dumps(list(sys.modules)))"))
    unwanted = {"tauraft.formation", *(f"tauraft.server.{name}" for name in ("administration", "replica", "service"))}
    assert not {*unwanted, "tauraft_plugins", "cryptography"} & set(loaded)


@pytest.mark.slow
def test_soon_after_its_start_a_standby_can_take_over_and_run_every_plugin_without_the_package(tmp_path):
    """An upgrade of the package must not reach a running process."""
    holder = OPEN.format(folder=str(tmp_path), begin_after_s=1e6) + "print(flush=True); sys.stdin.read()"
    standby = f"""
import subprocess, sys
holder = subprocess.Popen([sys.executable, "-c", {holder!r}], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
holder.stdout.readline()
{OPEN.format(folder=str(tmp_path), begin_after_s=0)}
cluster.kv.put("a", b"")
while not all(name in sys.modules for name in cluster._caller.host.node.remaining_modules()):
    time.sleep(0.05)
for name in cluster._caller.host.node.remaining_modules():
    __import__(name)  # waits until the module is whole
before = set(sys.modules)
holder.communicate()
cluster.kv.put("a", b"")
assert cluster.is_leader and cluster.tables()
print(sorted(name for name in set(sys.modules) - before if name.startswith("tauraft")))
"""
    assert in_fresh_process(standby) == "[]\n"


@pytest.mark.slow
def test_the_code_that_runs_inside_a_handler_needs_no_descriptor(tmp_path):
    code = """
import resource
from tauraft.fsm import legacy, wording
from tauraft.commands import Put
for name in cluster._caller.host.node.remaining_modules():
    __import__(name)
class SoldOut(tauraft.Refused): ...
before = resource.getrlimit(resource.RLIMIT_NOFILE)
resource.setrlimit(resource.RLIMIT_NOFILE, (3, before[1]))
legacy.BELOW_LEVEL_3.set(True)
encoded = tauraft.errors.encode(SoldOut("sold-out", wording.worded(t"the TZif data is truncated")), with_details=True)
print(type(tauraft.errors.decode(encoded)).__name__, bool(Put("a", b"")))
resource.setrlimit(resource.RLIMIT_NOFILE, before)
"""
    assert with_cluster(tmp_path, code) == "SoldOut True\n"


def test_a_fork_waits_for_an_import_even_after_ctrl_c(tmp_path):
    source = """
import __main__, signal, threading, time
from tauraft.util.late_imports import _imports
__main__.began.set()
while not _imports._forking:
    time.sleep(0.01)
time.sleep(0.1)
signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
time.sleep(0.2)
IS_WHOLE = True
"""
    (tmp_path / "slow.py").write_text(source, "utf-8")
    code = f"""
import os, sys, threading
from tauraft.util.late_imports import import_late
sys.path.append({str(tmp_path)!r})
began = threading.Event()
threading.Thread(target=import_late, args=["slow"], daemon=True).start()
began.wait()
if not os.fork():
    print(sys.modules["slow"].IS_WHOLE, import_late("csv").__name__, flush=True)
    os._exit(0)
os.wait()
print(import_late("csv").__name__)
"""
    assert in_fresh_process(code) == "True csv\ncsv\n"


def test_the_exit_waits_for_an_import_and_then_allows_only_needed_ones(tmp_path):
    for name in ("running", "optional", "needed"):
        source = "import __main__, time; __main__.began.set(); time.sleep(0.2); print(__name__)"
        (tmp_path / f"{name}.py").write_text(source, "utf-8")
    code = f"""
import atexit, sys, threading
atexit.register(lambda: (print("exit"), import_ahead("optional"), import_late("needed")))
from tauraft.util.late_imports import import_ahead, import_late
sys.path.append({str(tmp_path)!r})
began = threading.Event()
threading.Thread(target=import_ahead, args=["running"], daemon=True).start()
began.wait()
"""
    assert in_fresh_process(code).split() == ["running", "exit", "needed"]


def test_an_import_gives_up_on_a_thread_that_holds_the_modules_lock(late_module, monkeypatch):
    late_module.write_text(
        "import pytest, tauraft.util.late_imports as late\n"
        "with pytest.raises(TimeoutError) as raised: late.import_late(__name__)",
        "utf-8",
    )
    monkeypatch.setattr(late_imports, "TIMEOUT_S", 0.05)
    assert "importing late_module took more than" in str(import_module("late_module").raised.value)
    for thread in threading.enumerate():
        if thread.name == "tauraft-import":
            thread.join()


def test_an_import_works_when_no_thread_can_be_started(late_module, monkeypatch):
    def refuse(thread):
        raise RuntimeError("can't start new thread")

    late_module.write_text("VALUE = 1", "utf-8")
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse)
        assert late_imports.import_late("late_module").VALUE == 1


def test_a_failed_import_in_the_background_is_reported_once_and_retried(late_module, monkeypatch):
    warnings = []

    def warn(text, failure):
        warnings.append(failure)
        late_module.touch()
        invalidate_caches()

    monkeypatch.setattr(remaining_imports, "_log", SimpleNamespace(warning=warn))
    monkeypatch.setattr(remaining_imports, "BEGIN_AFTER_S", 0)
    monkeypatch.setattr(remaining_imports, "RETRY_AFTER_S", 0)
    (started := trio.Event()).set()
    trio.run(remaining_imports.finish_imports, ["late_module"], started)
    assert [text.partition(" (")[0] for text in warnings] == ["cannot import late_module"]
    assert "late_module" in sys.modules


@pytest.mark.parametrize("other", ["uwsgi", "pytest", "unittest.mock", "freezegun"])
def test_the_imports_finish_before_the_start_where_later_ones_are_unsafe(late_module, monkeypatch, other):
    async def start():
        async with trio.open_nursery() as nursery:
            await nursery.start(remaining_imports.finish_imports, ["late_module"], trio.Event())
            nursery.cancel_scope.cancel()

    late_module.touch()
    for name in remaining_imports.UNSAFE_BESIDE:
        monkeypatch.delitem(sys.modules, name, raising=False)
    trio.run(start)
    assert "late_module" not in sys.modules
    monkeypatch.setitem(sys.modules, other, SimpleNamespace())
    trio.run(start)
    assert "late_module" in sys.modules


def test_imports_before_the_start_do_not_shorten_the_search_for_peers(tmp_path, monkeypatch):
    ahead_ns, nodes = [0], []

    class Clock:
        def __init__(self, real):
            self.real = real

        def __getattr__(self, name):
            return getattr(self.real, name)

        def monotonic_ns(self):
            return self.real.monotonic_ns() + ahead_ns[0]

    class Node(host.NodeHost):
        def __init__(self, options, registry, clock, *others):
            super().__init__(options, registry, Clock(clock), *others)
            nodes.append(self)

    def take_an_hour(name):
        ahead_ns[0] += 3600 * 10**9

    async def finish_imports(modules, has_started, task_status):
        take_an_hour(modules)
        task_status.started()

    monkeypatch.setattr(host, "NodeHost", Node)
    monkeypatch.setattr(host, "import_module", take_an_hour)
    monkeypatch.setattr(host, "finish_imports", finish_imports)
    monkeypatch.setenv("TAURAFT_STATE_DIR", str(tmp_path / "state"))
    with tauraft.Cluster("/raft/late", data_dir=tmp_path / "data", discovery=[], expect=1, timeout=60):
        assert ahead_ns == [7200 * 10**9] and nodes[0].age_s() < 3600
