"""However a real process ends, the answers that its callers have received are not withdrawn. Covers: SAFETY 4."""

from __future__ import annotations

import pytest

from tests.cluster.harness import Processes, Worker

pytestmark = pytest.mark.slow
PLUGINS = ["tests.client.seats:Seats"]
OUTCOMES = "[cause for _, cause in cluster.query(__import__('tests.client.seats', fromlist=['']).Outcomes())]"
PRELUDE = """
import signal, time, tauraft, trio
from tests.client.seats import Book, Seats

OWN = {"data_dir": "own", "plugins": [Seats], "preset": "local"}
permits = []  # The test waits for these to know that the sessions have ended.

def book(cluster):
    permits.append(cluster.semaphore("alive", 3).acquire())
    cluster.cron("0 3 * * *", name="nightly")(lambda tick: None)
    for seat in range(3):
        cluster.submit(Book(seat))
    print("booked", flush=True)
"""
# These processes use the node of another process.
CLIENTS = {
    "close": """
with tauraft.Client("/raft/test", data_dir="own") as client:
    book(client)
""",
    "sigterm": """
with tauraft.Client("/raft/test", data_dir="own", signals=True) as client:
    book(client)
    signal.raise_signal(signal.SIGTERM)
    time.sleep(60)
""",
    "idle and killed": """
book(tauraft.Client("/raft/test", data_dir="own").start())
time.sleep(2)
signal.raise_signal(signal.SIGKILL)
""",
    "cancelled": """
async def main():
    with trio.CancelScope() as scope:
        async with tauraft.AsyncClient("/raft/test", data_dir="own") as client:
            permits.append(await client.semaphore("alive", 3).acquire())
            for seat in range(3):
                await client.submit(Book(seat))
            print("booked", flush=True)
            scope.cancel()
trio.run(main)
""",
}
# These run the only member, which the test starts again afterwards.
MEMBERS = {
    "close": """
with tauraft.Cluster("/raft/test", **OWN) as cluster:
    book(cluster)
""",
    "node": """
with tauraft.Node(**OWN) as node:
    book(node.cluster("/raft/test").start())
""",
    "exit without close": """
node = tauraft.Node(**OWN).start()
cluster = node.cluster("/raft/test").start()
clients = [tauraft.Client("/raft/test", data_dir="own").start() for _ in range(3)]
for seat, client in enumerate(clients):
    permits.append(client.semaphore("alive", 3).acquire())
    client.submit(Book(seat))
""",
}


def outcomes_once_the_others_are_gone(member: Worker) -> list[str]:
    member.ask("cluster.semaphore('alive', 3).acquire(count=3, timeout=20).release()")
    return member.ask(OUTCOMES)


@pytest.mark.parametrize("end", CLIENTS)
def test_a_plugins_grants_outlive_the_client_process(processes: Processes, end: str) -> None:
    member = processes.node(data_dir="own", plugins=PLUGINS)
    assert processes.script(PRELUDE + CLIENTS[end]).line() == "booked"
    assert outcomes_once_the_others_are_gone(member) == [""] * 3


@pytest.mark.parametrize("end", MEMBERS)
def test_a_plugins_grants_outlive_the_member_process(processes: Processes, end: str) -> None:
    program = processes.script(PRELUDE + MEMBERS[end])
    assert program.process.wait(60) == 0, program.errors
    assert outcomes_once_the_others_are_gone(processes.node(data_dir="own", plugins=PLUGINS)) == [""] * 3


def test_a_plugins_grants_outlive_a_member_that_leaves(processes: Processes) -> None:
    member = processes.node(data_dir="stays", plugins=PLUGINS)
    program = processes.script(PRELUDE + MEMBERS["close"].replace("**OWN", "**OWN, on_close='leave', session_ttl=2"))
    assert program.process.wait(60) == 0, program.errors
    assert outcomes_once_the_others_are_gone(member) == [""] * 3
