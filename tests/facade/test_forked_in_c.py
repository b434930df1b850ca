"""Tests forks made by C code, as in uWSGI.

Such a fork runs none of Python's at-fork hooks, so the child must detect the fork from its process id.
"""

from __future__ import annotations

import ctypes
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from random import Random

import pytest

from tauraft import errors
from tauraft.engine import engine
from tauraft.facade._blocking.cluster import Cluster
from tauraft.storage import presence
from tauraft.util import forks
from tauraft.util.forks import keep_from_children
from tests.storage.data_directories import prepare

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the C library is found by another name")


def fork_in_c() -> int:
    """Fork through libc while the engine's thread is paused.

    The pause is needed because the child hangs inside Python itself if another thread was waiting for the GIL at the
    time of the fork.
    """
    stands, may_go_on = threading.Event(), threading.Event()

    def stand(_: None) -> None:
        stands.set()
        may_go_on.wait()

    before = sys.getswitchinterval()
    sys.setswitchinterval(100)  # this thread then resumes only after the engine's thread has blocked
    try:
        if engine._engine is not None:
            engine._engine.post(stand, None)
            stands.wait()
        time.sleep(0.01)  # let the engine's worker threads finish their work
        child: int = ctypes.PyDLL(None).fork()
    finally:
        sys.setswitchinterval(before)
        may_go_on.set()
    return child


def ends_well(work: Callable[[], bool]) -> bool:
    """Return whether ``work`` returns True in a forked child. An alarm kills the child if it hangs."""
    child = fork_in_c()
    if child == 0:
        code = 1
        try:
            signal.signal(signal.SIGALRM, signal.SIG_DFL)  # pytest's handler cannot run if the interpreter hangs
            signal.alarm(30)
            code = 0 if work() else 2
        finally:
            os._exit(code)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("node") / "node"
    with Cluster("/raft/x", preset="local", data_dir=directory, discovery=[], encryption_key=bytes(32)) as cluster:
        cluster.kv.put("k", b"v")
        yield cluster


USES: dict[str, Callable[[Cluster], object]] = {
    "put": lambda cluster: cluster.kv.put("k", b"w", timeout=2),
    "get": lambda cluster: cluster.kv.get("k"),
    "lock": lambda cluster: cluster.lock("name").acquire(timeout=2),
    "status": lambda cluster: cluster.status(),
    "session": lambda cluster: cluster.session.lost.wait(1),
    "watch": lambda cluster: cluster.kv.watch("k").__enter__(),
}


@pytest.mark.slow
@pytest.mark.parametrize("use", USES)
def test_every_use_after_a_fork_in_c_raises_forked_process(cluster: Cluster, use: str) -> None:
    def work() -> bool:
        with suppress(errors.ForkedProcess):
            USES[use](cluster)
            return False
        return True

    assert ends_well(work)
    assert cluster.kv.get("k").value == b"v"


@pytest.mark.slow
def test_a_child_of_a_fork_in_c_can_start_its_own_cluster(cluster: Cluster) -> None:
    def work() -> bool:
        with Cluster("/raft/x", storage="memory") as own:
            own.kv.put("k", b"own")
            cluster.close()
            return own.kv.get("k").value == b"own"

    assert ends_well(work)
    assert cluster.kv.get("k").value == b"v"


@pytest.mark.slow
def test_the_exit_handler_does_not_hang_in_a_child_of_a_fork_in_c(cluster: Cluster) -> None:
    def work() -> bool:
        engine.close_all()
        return True

    assert ends_well(work)
    assert cluster.kv.get("k").value == b"v"


def test_noticing_a_fork_closes_only_the_childs_copies_of_descriptors(tmp_path: Path) -> None:
    directory = prepare(tmp_path)
    assert directory.try_lock()
    here = presence.Presence(str(tmp_path), Random(1))
    ours, theirs = socket.socketpair()
    keep_from_children(ours)

    def work() -> bool:
        forks.notice()
        return not directory.is_locked and ours.fileno() == -1

    assert ends_well(work)
    assert directory.is_locked and ours.fileno() != -1 and not presence.has_ended(str(tmp_path), here.name)
    here.close()
    directory.close()
    ours.close()
    theirs.close()


def test_an_idle_child_does_not_keep_the_data_directory_locked(tmp_path: Path) -> None:
    directory, here = prepare(tmp_path), presence.Presence(str(prepare(tmp_path).path), Random(1))
    assert directory.try_lock()
    read, write = os.pipe()
    child = fork_in_c()
    if child == 0:
        os.close(write)
        os.read(read, 1)  # stay alive until the parent has finished its checks
        os._exit(0)
    directory.close()
    here.close()
    with closing(prepare(tmp_path)) as following:
        assert following.try_lock()
    assert presence.has_ended(str(tmp_path), here.name)
    os.close(write)
    os.close(read)
    os.waitpid(child, 0)
