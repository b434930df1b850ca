"""A final backup that fails reaches the program or the exit code."""

from __future__ import annotations

import signal

import pytest

import tauraft
from tests.cluster.harness import Processes

pytestmark = pytest.mark.slow

PRELUDE = """
import sys, time, trio, tauraft
from tauraft.node.backups import writer
writer.FINAL_BACKUP_S = 0.5
"""
UP = """
from tauraft.cli.main import main
main(["up", "/raft/test"])
"""
BLOCK = """
with tauraft.Cluster("/raft/test", signals=True):
    print("started", flush=True)
    while True:
        time.sleep(0.1)
"""
ASYNC_BLOCK = """
async def main():
    async with tauraft.AsyncCluster("/raft/test", signals=True):
        print("started", flush=True)
        await trio.sleep_forever()
trio.run(main)
"""
CLOSE = """
import signal
signal.signal(signal.SIGTERM, signal.SIG_IGN)
cluster = tauraft.Cluster("/raft/test").start()
print("started", flush=True)
sys.stdin.read()
cluster.close()
try:
    cluster.wait_until_stopped()
except tauraft.Shutdown as error:
    print(error, file=sys.stderr)
"""


@pytest.mark.parametrize(
    ("source", "code"), [(UP, 3), (BLOCK, 1), (ASYNC_BLOCK, 1), (CLOSE, 0)], ids=["up", "block", "async-block", "close"]
)
def test_a_failed_final_backup_is_reported(processes: Processes, source: str, code: int) -> None:
    (url := processes.directory / "backups").mkdir()
    data_dir = str(processes.directory / "node")
    processes.environment |= {"TAURAFT_BACKUP_URL": str(url), "TAURAFT_DATA_DIR": data_dir, "TAURAFT_EXPECT": "1"}
    program = processes.script(PRELUDE + source)
    program.line()
    url.rename(url.with_name("away"))
    with tauraft.Client("/raft/test", data_dir=data_dir) as client:
        client.kv.put("key", b"last")
    program.signal(signal.SIGTERM)
    assert program.end() == code, program.errors
    assert "has stopped without its final backup" in program.errors
