"""One Ctrl-C ends a process whose node is blocked by a plugin's handler."""

import signal

import pytest

from tests.cluster.harness import Processes

pytestmark = pytest.mark.slow

PLUGIN = """
import signal, sys, threading
from dataclasses import dataclass
import tauraft
from tauraft.fsm import FSM, Command, applies
from tauraft.node.plugins import watchdog
watchdog.CHECK_EVERY_S = 0.05
signal.signal(signal.SIGINT, signal.default_int_handler)
@dataclass(frozen=True)
class Hang(Command[None], fsm="acme.hangs"): pass
class Hangs(FSM, name="acme.hangs"):
    @applies(Hang)
    def hang(self, command, context):
        print("hanging", flush=True)
        threading.Event().wait()
options = {"storage": "memory", "plugins": [Hangs], "shutdown_timeout": 600}
"""
BLOCKING = """
with tauraft.Cluster("/raft/test", **options) as cluster:
    cluster.submit(Hang())
"""
ASYNC = """
import asyncio
async def main():
    async with tauraft.AsyncCluster("/raft/test", **options) as cluster:
        await cluster.submit(Hang())
asyncio.run(main())
"""
UP = """
from tauraft.cli.main import main
start = tauraft.Cluster.start
def start_and_hang(cluster, **given):
    threading.Thread(target=start(cluster, **given).submit, args=[Hang()], daemon=True).start()
    return cluster
tauraft.Cluster.start = start_and_hang
sys.argv = ["tauraft", "up", "/raft/test", "--force-bootstrap", "--preset", "local", "--plugin", "__main__:Hangs"]
main()
"""


@pytest.mark.parametrize("program", [BLOCKING, ASYNC, UP], ids=["blocking", "asyncio", "up"])
def test_one_ctrl_c_ends_a_process_with_a_hung_handler(processes: Processes, program: str) -> None:
    worker = processes.script(PLUGIN + program)
    while "hanging" not in worker.line():
        pass
    worker.signal(signal.SIGINT)
    worker.process.wait(25)
    assert "because a plugin's handler does not return" in worker.errors
