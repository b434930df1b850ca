"""Checks the behaviour on SIGTERM that docs/primitives/sessions.md describes."""

from __future__ import annotations

import signal

import pytest

from tests.cluster.harness import Processes
from tests.polling import wait_until

pytestmark = pytest.mark.slow

BY_HAND = """
import signal, sys, time
signal.signal(signal.SIGTERM, lambda *_: sys.exit())
import tauraft
with tauraft.Cluster("/raft/test", data_dir=sys.argv[1], preset="local", session_ttl=3600) as cluster:
    with cluster.lock("x"):
        print("held", flush=True)
        for _ in range(6000):  # a signal that arrives just before a sleep is handled only after it
            time.sleep(0.1)
"""

BLOCKING = """
import sys, time
import tauraft
with tauraft.Cluster("/raft/test", data_dir=sys.argv[1], preset="local", session_ttl=3600, signals=True) as cluster:
    with cluster.lock("x"):
        print("held", flush=True)
        cluster.queue("empty").claim(timeout=None)
"""

ASYNC = """
import sys
import anyio
import tauraft

async def main():
    given = {{"data_dir": sys.argv[1], "preset": "local", "session_ttl": 3600, "signals": True}}
    async with tauraft.AsyncCluster("/raft/test", **given) as cluster, cluster.lock("x"):
        print("held", flush=True)
        await anyio.sleep(600)

anyio.run(main, backend="{loop}")
"""


@pytest.mark.parametrize(
    "script",
    [BY_HAND, BLOCKING, ASYNC.format(loop="asyncio"), ASYNC.format(loop="trio")],
    ids=["by hand", "blocking", "asyncio", "trio"],
)
def test_a_program_that_exits_at_sigterm_frees_its_locks_at_once(processes: Processes, script: str) -> None:
    other = processes.node()
    holder = processes.script(script, str(processes.directory / "d9"))
    assert holder.line() == "held"
    holder.signal(signal.SIGTERM)
    assert other.ask("cluster.lock('x').acquire(timeout=25).token"), "the session would last for an hour"
    assert holder.process.wait(30) == 0
    assert "Traceback" not in holder.errors


IN_ANOTHER_THREAD = """
import signal, sys, threading
import anyio
import tauraft

async def main():
    async with tauraft.AsyncCluster("/raft/test", data_dir=sys.argv[1], preset="local", expect=1, signals=True):
        threading.Timer(1.5, signal.raise_signal, [signal.SIGTERM]).start()
        await anyio.sleep(600)

anyio.run(main, backend=sys.argv[2])
"""


@pytest.mark.parametrize("loop", ["asyncio", "trio"])
def test_a_sigterm_that_does_not_interrupt_the_idle_loop_still_ends_the_block(processes: Processes, loop: str) -> None:
    assert processes.script(IN_ANOTHER_THREAD, str(processes.directory / "d0"), loop).process.wait(30) == 0


STARTS = """
import sys
import tauraft
print("starts", flush=True)
with tauraft.Cluster("/raft/test", data_dir=sys.argv[1], preset="local", expect=3, signals=True) as cluster:
    pass
"""


def test_sigterm_cleanly_ends_a_program_that_waits_for_a_quorum(processes: Processes) -> None:
    waits = processes.script(STARTS, str(processes.directory / "d0"))
    assert waits.line() == "starts"
    wait_until(lambda: "is waiting" in waits.errors or not waits.is_alive(), "it logs that it waits")
    waits.signal(signal.SIGTERM)
    assert waits.process.wait(30) == 0
    assert "Traceback" not in waits.errors


IN_A_HANDLER = """
import importlib.abc, signal, sys
import tauraft

class Interrupts(importlib.abc.MetaPathFinder):
    def find_spec(self, name, path, target=None):
        if name.startswith(sys.argv[1]):
            sys.meta_path.remove(self)
            signal.raise_signal(signal.SIGTERM)

done = []
with tauraft.Cluster("/raft/test", storage="memory", discovery=[], force_bootstrap=True) as cluster:
    signal.signal(signal.SIGTERM, lambda *_: done.append({use}))
    sys.meta_path.insert(0, Interrupts())
    {use}
    print(len(done), flush=True)
"""


@pytest.mark.parametrize(
    ("use", "module"),
    [
        ("cluster.kv.put('k', b'v')", "tauraft_primitives.leases"),
        ("cluster.lock('x')", "tauraft.holds"),
        ("cluster.queue('x').len()", "tauraft_primitives.queues._blocking"),
        ("tauraft.events.Put", "tauraft_primitives.kv.events"),
    ],
)
def test_a_signal_handler_can_use_a_module_whose_lazy_import_it_interrupts(
    processes: Processes, use: str, module: str
) -> None:
    """The signal arrives during a lazy import. The handler must not see a partially initialized module."""
    program = processes.script(IN_A_HANDLER.format(use=use), module)
    assert program.line() == "1", "the module was already imported, so no signal was raised"
    assert program.process.wait(30) == 0 and "Error" not in program.errors
