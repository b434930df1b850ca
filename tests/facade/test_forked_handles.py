"""Tests the handles that a forked child inherits from its parent.

Every method must raise ``ForkedProcess``. None may block, or return a result that is true only of the parent.
"""

from __future__ import annotations

import inspect
import os
import pkgutil
import signal
from collections.abc import Callable, Iterator
from importlib import import_module
from importlib.util import find_spec
from typing import Any, Literal

import pytest

import tauraft
import tauraft_plugins
import tauraft_primitives
from tauraft import errors
from tauraft.facade._blocking.primitives import Primitives
from tauraft.fsm import FSM
from tauraft_primitives.counters.messages import Add
from tauraft_primitives.kv.messages import KEYS, Get
from tests.facade.facades import blocking
from tests.server.service.machine_replica import MachineHost

# Values for required parameters, by name. If a new method has a parameter that is missing here, the test fails.
ARGUMENTS: dict[str, Any] = {
    "table": 1, "body": b"x", "bodies": [b"x"], "burst": 1, "command": Add("c", 1), "data": b"x", "expected": b"x", "id": "i", "key": "k",
    "main": lambda *_: None, "metadata": b"x", "n": 1, "name": "n", "new": b"x", "patience": 0.0, "permits": 2,
    "query": Get("k"), "rate": 1.0, "reason": "why", "seconds": 5.0, "session": 1, "spec": "@hourly", "to": 1, "ttl": 10.0, "value": b"x",
    "work": lambda *_: None, "statement": "SELECT 1", "call": lambda: None, "delay": 1.0, "keys": ["k"],
}  # fmt: skip
EXACTLY: dict[tuple[str, str], tuple[Any, ...]] = {
    ("Primitives", "browse"): ("a_table",),
    ("Primitives", "sql"): ("SELECT 1",),
    ("Primitives", "transaction"): (Add("c", 1),),
    ("Fenced", "delete"): ("k",),
    ("Primitives", "watch"): (KEYS,),
    ("KV", "delete"): ("k",),
    ("Primitives", "delete"): ("k",),
}
# These methods only record an operation locally. It is sent when the batch's block exits.
LOCAL = {("Batch", "put"), ("Batch", "delete")}
# Facade methods that the walk skips. Most only create a handle, whose methods are walked separately. The others do not
# have to raise in a child: ``close``, for example, just closes the child's copy.
MAKERS = {
    "as_of", "background", "barrier", "counter", "cron", "cyclic_barrier", "double_barrier", "election", "fenced", "gate", "group", "ids", "latch",
    "leadership", "lock", "lock_all", "once", "partitioner", "queue", "raft_leadership", "rate_limit", "rwlock", "semaphore",
    "close", "start", "submit_soon", "tenure", "place",
    "application_phase",  # ``cron`` reads it
}  # fmt: skip


def all_fsms() -> list[type[FSM]]:
    found: list[type[FSM]] = []
    for module in pkgutil.iter_modules(tauraft_plugins.__path__):
        found += getattr(import_module(f"tauraft_plugins.{module.name}"), "tauraft_fsms", list)()
    return found


@pytest.fixture
def cluster() -> Iterator[Primitives]:
    with blocking(MachineHost(all_fsms())) as cluster:
        yield cluster


def handles(cluster: Primitives) -> dict[str, Any]:
    """Return one handle of each kind, with the holds acquired."""
    cluster.queue("q").put(b"item")
    rwlock, semaphore, election = cluster.rwlock("rw"), cluster.semaphore("s", 2), cluster.election("e")
    partitioner = cluster.partitioner("p", 1)
    partitioner.__enter__()
    lock = cluster.lock("l")
    hold = lock.acquire()
    return {
        "Primitives": cluster, "Session": cluster.session, "KV": cluster.kv, "Lock": lock, "Hold": hold,
        "Signal": hold.lost, "LockAll": cluster.lock_all(["a"]), "RwLock": rwlock, "RwMode": rwlock.read,
        "RwHold": rwlock.write.acquire(), "Semaphore": semaphore, "Permit": semaphore.acquire(), "Gate": cluster.gate("g"),
        "Latch": cluster.latch("l", 1), "DoubleBarrier": cluster.double_barrier("d", 1),
        "CyclicBarrier": cluster.cyclic_barrier("c", 1), "Counter": cluster.counter("c"), "Ids": cluster.ids("i"),
        "Schedules": cluster.schedules, "Election": election, "Term": election.campaign(),
        "RaftLeadership": cluster.raft_leadership, "Group": cluster.group("g"), "Membership": cluster.group("g").join(),
        "Lease": cluster.lease(10), "Once": cluster.once("o"), "Partitioner": partitioner, "Partition": partitioner.next(),
        "Claim": cluster.queue("q").claim(), "Queue": cluster.queue("q"), "RateLimit": cluster.rate_limit("r", 1, 1),
        "Fenced": cluster.fenced(hold.token),
    }  # fmt: skip


def walked(kind: str, handle: Any) -> Iterator[tuple[str, Callable[[], Any]]]:
    for name in dir(type(handle)):
        static = inspect.getattr_static(type(handle), name)
        if name.startswith("_") or isinstance(static, property | classmethod | staticmethod) or (kind, name) in LOCAL:
            continue
        method = getattr(handle, name)
        if not callable(method) or (kind == "Primitives" and name in MAKERS):
            continue
        needed = EXACTLY.get((kind, name)) or [
            ARGUMENTS[one.name]
            for one in inspect.signature(method).parameters.values()
            if one.default is one.empty and one.kind is one.POSITIONAL_OR_KEYWORD
        ]
        yield name, lambda method=method, needed=needed: method(*needed)  # type: ignore[misc]


def came_of(call: Callable[[], Any]) -> str:
    """Run ``call``, and enter its result if that is a context manager.

    Return an empty string if this raises ``ForkedProcess``. Otherwise, describe what happened instead.
    """
    try:
        result = call()
        if hasattr(result, "__enter__"):
            with result:
                pass
    except errors.ForkedProcess:
        return ""
    except BaseException as error:
        return f"{type(error).__name__}: {error}"
    return f"returned {result!r}"


def in_child(work: Callable[[], str]) -> str:
    """Run ``work`` in a forked child, and return its result or the repr of its exception."""
    reads, writes = os.pipe()
    child = os.fork()
    if child == 0:
        said = "it did not get to its end"
        try:
            signal.signal(signal.SIGALRM, lambda *_: (_ for _ in ()).throw(TimeoutError("it waits")))
            said = work()
        except BaseException as error:
            said = repr(error)
        finally:
            os.write(writes, said.encode()[:60_000])
            os._exit(0)
    os.close(writes)
    with os.fdopen(reads) as pipe:
        said = pipe.read()
    os.waitpid(child, 0)
    return said


def test_every_handle_method_raises_forked_process_in_a_forked_child(
    cluster: Primitives, monkeypatch: pytest.MonkeyPatch
) -> None:
    here = handles(cluster)
    monkeypatch.setitem(ARGUMENTS, "claims", [here["Claim"]])

    def work() -> str:
        wrong = []
        for kind, handle in here.items():
            for name, call in walked(kind, handle):
                signal.setitimer(signal.ITIMER_REAL, 1)
                came = came_of(call)
                signal.setitimer(signal.ITIMER_REAL, 0)
                if came:
                    wrong.append(f"{kind}.{name} {came}")
        return "\n".join(wrong)

    said = in_child(work)
    assert not said, said
    here["Hold"].verify()
    here["Term"].verify()


HOLDS = ("Hold", "RwHold", "Permit", "Term", "Membership", "Lease", "Partition", "Claim")


@pytest.mark.slow
def test_a_forked_child_can_restart_the_cluster_and_inherits_no_holds_or_ids() -> None:
    with tauraft.Cluster("/raft/forked", storage="memory") as cluster:
        here, ids = handles(cluster), cluster.ids("i")
        first = ids.next()

        def work() -> str:
            with pytest.raises(errors.ForkedProcess, match=r"start\(\)"):
                cluster.kv.put("k", b"v")
            with cluster:
                cluster.kv.put("k", b"v")
                wrong = [
                    f"{kind}.{name} {came}"
                    for kind in HOLDS
                    for name, call in walked(kind, here[kind])
                    if name != "info" and (came := came_of(call))
                ]
                # The child has its own in-memory cluster, so its ids start again. If it used the block of ids that the
                # parent reserved, it would get ``first + 1``.
                return "\n".join([*wrong, f"ids {ids.next()}"])

        assert in_child(work) == f"ids {first}"
        assert ids.next() == first + 1
        here["Hold"].verify()


@pytest.mark.parametrize("on_close", ["stay", "leave"])
def test_a_forked_child_cannot_read_or_close_its_parents_membership(on_close: Literal["stay", "leave"]) -> None:
    """Otherwise, every worker that is forked after ``start()`` would believe that it is the leader."""
    with tauraft.Cluster("/raft/forked", storage="memory", on_close=on_close) as cluster:
        assert cluster.is_leader
        looks = ("is_leader", "state", "leader", "peer_id", "addresses")
        said = in_child(lambda: " ".join(came_of(lambda name=name: getattr(cluster, name)) for name in looks))  # type: ignore[misc]
        assert not said.strip(), said
        assert in_child(lambda: repr(cluster.close())) == "None"
        assert cluster.is_leader


def test_leaving_a_parents_block_in_a_child_raises_but_hides_no_exception(cluster: Primitives) -> None:
    def leave(error: type[BaseException] | None) -> str:
        try:
            with blocks.pop():
                if error is not None:
                    raise error
        except BaseException as raised:
            return type(raised).__name__
        return "nothing"

    lock = cluster.lock("l")
    hold, lease = cluster.lock("m").acquire(), cluster.lease(10)
    with lock:
        for error, expected in ((None, "ForkedProcess"), (SystemExit, "SystemExit")):
            blocks = [hold, lease]
            assert in_child(lambda error=error: f"{leave(error)} {leave(error)}") == f"{expected} {expected}"  # type: ignore[misc]

        def leave_lock() -> str:
            try:
                lock.__exit__(SystemExit, SystemExit(), None)
            except BaseException as raised:
                return type(raised).__name__
            return "nothing"

        assert in_child(leave_lock) == "nothing"
    hold.verify()


def test_the_fork_tests_cover_every_handle_class() -> None:
    found = set()
    packages = [module.name for module in pkgutil.iter_modules(tauraft_primitives.__path__) if module.ispkg]
    for name in ("tauraft.holds.blocking", *(f"tauraft_primitives.{package}._blocking" for package in packages)):
        if find_spec(name) is not None:
            blocking_twin = import_module(name)
            found |= {
                name
                for name, kind in vars(blocking_twin).items()
                if inspect.isclass(kind) and kind.__module__ == blocking_twin.__name__ and not name.startswith("_")
            }
    bases = {"HoldBlock", "SingleHoldBlock", "Acquirable", "Entered"}
    met_otherwise = {
        "Batching",
        "Batch",
        "Leading",
        "Cron",
        "Tick",
        "Turn",
    }  # returned by a method that is walked here, or passed to a user's function
    decorators = {"HoldDecorator", "RwDecorators"}  # For each call, they make one of the handles that are walked here.
    known = {"Primitives", "Session", "Signal", "Permit"}
    assert found - bases - met_otherwise - decorators == set(_kinds()) - known


def _kinds() -> list[str]:
    source = inspect.getsource(handles)
    return [
        part.split('"')[1]
        for part in source.split("return {")[1].replace("\n", " ").split(", ")
        if part.strip().startswith('"')
    ]
