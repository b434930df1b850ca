"""A copy of the locks plugin, installed under another name, gets everything except the ``cluster.lock`` accessor.

The copy is made from the two ``locks/`` folders by search and replace, and is found by its entry point. It runs beside
the bundled plugin in every test.
"""

from __future__ import annotations

import json
import sys
import threading
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import anyio
import pytest

from tauraft import Cluster, errors
from tauraft.facade._blocking.primitives import Primitives
from tauraft.handle import Frame
from tauraft.hookspecs.plugin_finder import find_plugins
from tauraft.http import serve
from tauraft.testing import MemoryCluster
from tauraft.util import twin
from tests.facade.concurrency import InThread
from tests.facade.facades import awaited, blocking, end_session
from tests.http.console.visitors import Visitor
from tests.polling import wait_until
from tests.project.public_imports import private_imports
from tests.server.service.machine_replica import MachineHost

ROOT = Path(__file__).parent.parent.parent
FOLDERS = {"acme_mutex": "primitives/tauraft_primitives/locks", "acme_mutex_plugin": "plugins/tauraft_plugins/locks"}
RENAMED = {
    "tauraft_primitives.locks": "acme_mutex",
    "tauraft_plugins.locks": "acme_mutex_plugin",
    '"tauraft.locks"': '"acme.mutex"',  # the state machine
    "tauraft_locks_": "acme_mutex_",  # SQL views and metrics
    "tauraft_lock_": "acme_mutex_",
    '"locks"': '"mutexes"',  # the short SQL view and the console page
    '"lock"': '"mutex"',  # the commands
    '"explain lock"': '"explain mutex"',
}

either_loop = pytest.mark.parametrize("backend", ["asyncio", "trio"])


def install_copy(site: Path) -> None:
    """Write the two renamed packages into ``site``, with the metadata that pip would install."""
    for package, folder in FOLDERS.items():
        (site / package).mkdir()
        for source in (ROOT / folder).glob("*.py"):
            text = source.read_text(encoding="utf-8")
            for old, new in RENAMED.items():
                text = text.replace(old, new)
            (site / package / source.name).write_text(text, encoding="utf-8")
    # A third party generates the sync version of its handle itself.
    handle = (site / "acme_mutex/handle.py").read_text(encoding="utf-8")
    (site / "acme_mutex/_blocking.py").write_text(twin.blocking(handle, "handle.py"), encoding="utf-8")
    metadata = site / "acme_mutex-1.0.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text("Metadata-Version: 2.1\nName: acme-mutex\nVersion: 1.0\n", encoding="utf-8")
    (metadata / "entry_points.txt").write_text("[tauraft]\nmutex = acme_mutex_plugin\n", encoding="utf-8")


@pytest.fixture(scope="module")
def copy(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    site = tmp_path_factory.mktemp("site")
    install_copy(site)
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(site)
        patch.delenv("TAURAFT_PLUGIN_AUTOLOAD", raising=False)
        yield SimpleNamespace(
            site=site,
            Lock=import_module("acme_mutex._blocking").Lock,
            LockAll=import_module("acme_mutex._blocking").LockAll,
            AsyncLock=import_module("acme_mutex.handle").AsyncLock,
            messages=import_module("acme_mutex.messages"),
        )
    for name in [name for name in sys.modules if name.partition(".")[0] in FOLDERS]:
        del sys.modules[name]


@pytest.fixture
def host(copy: Any) -> MachineHost:
    return MachineHost(find_plugins().fsms)


@pytest.fixture
def alice(host: MachineHost) -> Iterator[Primitives]:
    with blocking(host) as cluster:
        yield cluster


@pytest.fixture
def bob(host: MachineHost, alice: Primitives) -> Iterator[Primitives]:
    with blocking(host) as cluster:
        yield cluster


async def until_somebody_waits(lock: Any) -> None:
    with anyio.fail_after(5):
        while not (await lock.info()).waiters:
            await anyio.lowlevel.checkpoint()


def test_the_copy_imports_only_itself_and_public_names(copy: Any) -> None:
    files = sorted(copy.site.glob("*/*.py"))
    assert {"fsm.py", "handle.py", "_blocking.py", "messages.py"} <= {file.name for file in files}
    assert [found for file in files for found in private_imports(file)] == []


def test_the_copy_and_the_original_are_separate_locks(copy: Any, alice: Primitives, bob: Primitives) -> None:
    with copy.Lock(alice, "x") as first, bob.lock("x", timeout=0) as second:
        assert second.token > first.token
        assert copy.Lock(bob, "x").try_acquire() is None
        info = copy.Lock(bob, "x").info()
        assert type(info) is copy.messages.LockInfo
        assert (info.token, info.holder.session) == (first.token, alice.session.id)


def test_a_release_passes_the_lock_to_the_thread_that_waits(copy: Any, alice: Primitives, bob: Primitives) -> None:
    with copy.Lock(alice, "x") as first:
        waiting = InThread(copy.Lock(bob, "x", ttl=30).acquire)
        wait_until(lambda: bool(copy.Lock(alice, "x").info().waiters), "bob waits", timeout_s=5)
    second = waiting.value()
    assert second.token > first.token
    second.release()
    assert not copy.Lock(alice, "x").locked()


def test_the_copied_lock_is_reentrant_and_takes_several_names(copy: Any, alice: Primitives) -> None:
    lock = copy.Lock(alice, "x", reentrant="thread")
    with lock as outer:
        with lock as inner:
            assert inner is outer
        outer.verify()
    with copy.LockAll(alice, ["x", "y"], timeout=0) as holds:
        assert sorted(holds) == ["x", "y"]


def test_a_wait_that_times_out_leaves_the_queue(copy: Any, alice: Primitives, bob: Primitives) -> None:
    with copy.Lock(alice, "x"):
        with pytest.raises(errors.WaitTimeout):
            copy.Lock(bob, "x").acquire(timeout=0.02)
        assert copy.Lock(bob, "x").info().waiters == ()


@either_loop
def test_a_release_passes_the_lock_to_the_task_that_waits(copy: Any, host: MachineHost, backend: str) -> None:
    tokens = []

    async def hold(lock: Any) -> None:
        async with lock as held:
            tokens.append(held.token)

    async def main() -> None:
        async with awaited(host) as cluster:
            lock = copy.AsyncLock(cluster, "x")
            async with anyio.create_task_group() as group, lock as first:
                group.start_soon(hold, lock)
                await until_somebody_waits(lock)
                assert tokens == []
            assert tokens[0] > first.token
            assert not await lock.locked()

    anyio.run(main, backend=backend)


@either_loop
@pytest.mark.parametrize("is_granted", [False, True], ids=["while it waits", "after the grant"])
def test_a_cancelled_acquire_holds_nothing(
    copy: Any, host: MachineHost, alice: Primitives, backend: str, is_granted: bool
) -> None:
    first = copy.Lock(alice, "x").acquire()

    async def hold_forever(lock: Any) -> None:
        async with lock:
            await anyio.sleep_forever()

    async def main() -> None:
        async with awaited(host) as cluster:
            lock = copy.AsyncLock(cluster, "x")
            async with anyio.create_task_group() as group:
                group.start_soon(hold_forever, lock)
                await until_somebody_waits(lock)
                if is_granted:
                    first.release()  # this blocks the loop, so the waiting task cannot see its grant yet
                group.cancel_scope.cancel()
            info = await lock.info()
            assert (info.token, info.waiters) == (None if is_granted else first.token, ())

    anyio.run(main, backend=backend)


def test_a_lost_session_loses_the_hold(copy: Any, host: MachineHost, alice: Primitives, bob: Primitives) -> None:
    with pytest.raises(errors.LockLost), copy.Lock(alice, "x") as hold:
        end_session(host, alice)
        assert hold.lost.wait(5)
    assert copy.Lock(bob, "x").acquire(timeout=5).token > hold.token


@either_loop
def test_a_lost_session_cancels_the_async_body(copy: Any, host: MachineHost, backend: str) -> None:
    async def main() -> None:
        async with awaited(host) as cluster:
            with anyio.fail_after(5), pytest.raises(errors.LockLost):
                async with copy.AsyncLock(cluster, "x"):
                    end_session(host, cluster)
                    await anyio.sleep_forever()

    anyio.run(main, backend=backend)


def test_a_graceful_close_lets_the_block_finish_and_then_frees_the_lock(
    copy: Any, alice: Primitives, bob: Primitives
) -> None:
    is_inside, may_finish = threading.Event(), threading.Event()

    def work() -> None:
        with copy.Lock(alice, "x") as hold:
            is_inside.set()
            may_finish.wait(5)
            alice.fenced(hold.token).put("result", b"done")

    working = InThread(work)
    assert is_inside.wait(5)
    copy.Lock(alice, "outside a block").acquire()
    closing = InThread(alice.close)
    wait_until(lambda: alice._caller._takes_no_work, "the close has begun", timeout_s=5)
    may_finish.set()
    working.value()
    closing.value()
    assert bob.get("result") == b"done"
    with copy.LockAll(bob, ["x", "outside a block"], timeout=0):
        pass


def test_a_break_tells_the_holder_before_the_next_gets_the_lock(copy: Any, alice: Primitives, bob: Primitives) -> None:
    hold, original = copy.Lock(alice, "x").acquire(), alice.lock("x").acquire()
    assert copy.Lock(bob, "x").break_("it hangs", timeout=5)
    assert hold.lost.is_set()
    assert copy.Lock(bob, "x").try_acquire() is not None
    assert copy.Lock(bob, "x").info().last_break.reason == "it hangs"
    original.verify()


def test_the_copys_tokens_fence_writes(copy: Any, alice: Primitives) -> None:
    with copy.Lock(alice, "x") as hold:
        alice.fenced(hold.token).put("k", b"in time")
    with pytest.raises(errors.NotHolder):
        alice.fenced(hold.token).put("k", b"too late")
    assert alice.get("k") == b"in time"


def test_the_copys_holds_can_be_watched(copy: Any, alice: Primitives, bob: Primitives) -> None:
    with bob.watch(copy.messages.HOLDS) as watch:
        with alice.lock("original"), copy.Lock(alice, "x") as hold:
            pass
        acquired, released = watch.next(5), watch.next(5)
    assert isinstance(acquired, Frame) and isinstance(released, Frame)
    assert [(change.key, change.new.token) for change in acquired.changes] == [("x", hold.token)]
    assert [(change.key, change.new) for change in released.changes] == [("x", None)]


@pytest.mark.slow
def test_the_copys_holds_are_in_sql_and_in_the_metrics(copy: Any) -> None:
    with MemoryCluster() as cluster, copy.Lock(cluster, "x") as hold, cluster.lock("y") as original:
        assert list(cluster.sql("SELECT name, token FROM mutexes")) == [("x", hold.token)]
        assert list(cluster.sql("SELECT name, token FROM locks")) == [("y", original.token)]
        assert [sample.value for sample in cluster.metrics() if sample.name == "acme_mutex_held"] == [1]
        hold.release()
        assert list(cluster.sql("SELECT key FROM history WHERE view = 'acme_mutex_holds'")) == [("x",), ("x",)]


def test_the_copys_holds_are_renewed_or_expire(copy: Any) -> None:
    with MemoryCluster() as cluster:
        renewed = copy.Lock(cluster, "renewed", ttl=2).acquire()
        expiring = copy.Lock(cluster, "expiring", ttl=2, renew=False).acquire()
        cluster.advance(5)
        renewed.verify()
        assert expiring.lost.is_set() and not copy.Lock(cluster, "expiring").locked()


# ---- features for operators ----


@pytest.fixture
def operated(copy: Any, connect_commands_to: Any, monkeypatch: pytest.MonkeyPatch) -> Iterator[MemoryCluster]:
    """A cluster that the command line connects to."""
    monkeypatch.setattr("tauraft.cli.commands.doctor.AGAIN_S", 0)
    with MemoryCluster() as cluster:
        connect_commands_to(cluster)
        yield cluster


def test_the_copy_has_its_own_cli_commands(copy: Any, operated: MemoryCluster, shell: Any) -> None:
    hold = copy.Lock(operated, "x", reason="backfill").acquire()
    assert json.loads(shell("mutex", "info", "x", "--json")[1])["token"] == hold.token
    assert [one["name"] for one in json.loads(shell("--json", "mutex", "list")[1])["mutexes"]] == ["x"]
    assert "backfill" in shell("explain", "mutex", "x")[1]
    assert shell("lock", "list")[1] == "no lock is held\n"
    assert shell("mutex", "break", "x", "--reason", "it hangs") == (0, "x is broken\n", "")
    assert hold.lost.is_set()
    assert "missing" not in shell("--help")[1]


def test_mutex_run_runs_a_command_under_the_copys_lock(operated: MemoryCluster, shell: Any) -> None:
    with operated.lock("x"):
        assert shell("mutex", "run", "x", "--", "sh", "-c", 'test "$TAURAFT_TOKEN" -gt 0 && exit 7')[0] == 7


def test_the_copy_has_its_own_doctor_check(copy: Any, operated: MemoryCluster, shell: Any) -> None:
    operated.submit(copy.messages.Acquire("x"))
    assert "was broken" not in shell("doctor")[1]
    operated.submit(copy.messages.Break("x", "it hangs"))
    assert shell("doctor")[1].count("the lock 'x' was broken") == 1


def test_the_copy_has_its_own_console_page_with_a_plot_and_an_action(
    copy: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tauraft.http.server.EVERY_S", 0.01)
    with Cluster("/raft/copy", storage="memory") as cluster, serve(cluster, "127.0.0.1:0") as server:
        hold = copy.Lock(cluster, "nightly-copy").acquire()
        operator = Visitor(server.address, cluster, is_operator=True)
        assert "nightly-copy" in operator.see("mutexes")
        assert "nightly-copy" not in operator.see("locks")
        wait_until(lambda: "<polyline" in operator.see("mutexes"), "the plot has a line", timeout_s=5)
        assert operator.do("mutexes/break", name="nightly-copy", reason="it hangs")[0] == 200
        assert hold.lost.wait(5)
