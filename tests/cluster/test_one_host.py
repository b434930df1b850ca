"""Starts a script several times on one host. One process runs the member, and the others are its standbys.

The *holder* is the process that has locked the data directory and runs the node.
"""

from __future__ import annotations

import pytest

from tests.cluster.harness import ENDLESS_TTL_S, Processes, WorkerError
from tests.polling import wait_until

pytestmark = pytest.mark.slow

TWELVE_LINES = """
import sys
import tauraft

with tauraft.Cluster("/raft/demo") as cluster:
    print(cluster.state, flush=True)
    for line in sys.stdin:
        key, _, value = line.strip().partition("=")
        if value:
            cluster.kv.put(key, value)
        print(cluster.state, *(f"{k}={cluster.get(k).decode()}" for k in cluster.keys()), flush=True)
"""


class Script:
    def __init__(self, processes: Processes) -> None:
        self.worker = processes.script(TWELVE_LINES)
        self.state = ""

    def started(self) -> str:
        self.state = self.worker.line()
        return self.state

    def say(self, line: str) -> set[str]:
        assert self.worker.process.stdin is not None
        self.worker.process.stdin.write(line.encode() + b"\n")
        self.worker.process.stdin.flush()
        self.state, *pairs = self.worker.line().split()
        return set(pairs)


def test_three_processes_of_one_script_share_a_node_and_survive_a_kill_of_its_process(processes: Processes) -> None:
    scripts = [Script(processes) for _ in range(3)]
    assert sorted(script.started() for script in scripts) == ["leader", "standby", "standby"]
    for number, script in enumerate(scripts):
        script.say(f"k{number}={number}")
    assert all(script.say("") == {"k0=0", "k1=1", "k2=2"} for script in scripts)

    holder = next(script for script in scripts if script.state == "leader")
    others = [script for script in scripts if script is not holder]
    holder.worker.kill()
    assert others[0].say("after=kill") == {"k0=0", "k1=1", "k2=2", "after=kill"}
    assert others[1].say("") == {"k0=0", "k1=1", "k2=2", "after=kill"}

    for script in others:
        script.worker.kill()
    again = [Script(processes) for _ in range(3)]
    assert sorted(script.started() for script in again) == ["leader", "standby", "standby"]
    assert all(script.say("") == {"k0=0", "k1=1", "k2=2", "after=kill"} for script in again)


def test_members_of_one_host_are_told_apart_by_the_labels_of_their_programs(processes: Processes) -> None:
    begun = [
        processes.begin(data_dir=str(processes.directory / name), label=name, expect=2) for name in ("api", "jobs")
    ]
    for worker in begun:
        worker.answer()
    wait_until(
        lambda: begun[0].ask("sorted(m.label for m in cluster.members())") == ["api", "jobs"], "each has said its own"
    )
    begun[1].kill()
    wait_until(
        lambda: begun[0].ask("[w for w in cluster.status().warnings if '(jobs)' in w]"), "it is named by its label"
    )


def test_a_standby_that_lacks_a_plugin_of_the_node_does_not_take_over(processes: Processes) -> None:
    """If the standby took over, the application could not restart, because the running node would lack its plugin."""
    application = processes.node(plugins=["tests.simulator.chaos.tally:Tally"])
    beside = processes.node()
    assert beside.ask("cluster.state") == "standby"
    application.end()
    again = processes.again(application)
    assert again.ask("cluster.state") == "leader"
    assert beside.ask("cluster.kv.put('k', b'v') and None") is None


def test_three_data_directories_are_three_voters_that_keep_their_data(processes: Processes) -> None:
    nodes = processes.nodes(3)
    wait_until(
        lambda: nodes[0].ask("[m.role for m in cluster.members()]") == ["voter"] * 3, "three founders become voters"
    )
    nodes[0].ask("cluster.kv.put('k', b'v')")
    assert [node.ask("cluster.get('k')") for node in nodes] == ["v"] * 3
    assert len({node.ask("cluster.peer_id") for node in nodes}) == 3
    for node in nodes:
        node.kill()

    again = processes.nodes(3)
    assert [node.ask("cluster.get('k')") for node in again] == ["v"] * 3
    assert sorted(node.ask("cluster.state") for node in again) == ["follower", "follower", "leader"]


def test_a_lock_of_a_killed_local_client_passes_to_the_next_waiter_at_once(processes: Processes) -> None:
    holder, victim, waiter = processes.node(), processes.node(session_ttl=ENDLESS_TTL_S), processes.node()
    assert holder.ask("cluster.state") == "leader"
    victim.ask("kept.setdefault('hold', cluster.lock('l').acquire()).token")
    waiter.send("cluster.lock('l').acquire(timeout=25).token")
    wait_until(lambda: holder.ask("len(cluster.lock('l').info().waiters)") == 1, "the second asks for the lock")
    victim.kill()
    assert waiter.answer()


def test_a_standby_that_takes_over_gets_the_killed_process_lock_and_keeps_its_watch(processes: Processes) -> None:
    holder = processes.node(session_ttl=ENDLESS_TTL_S)
    assert holder.ask("cluster.state") == "leader"
    heir = processes.node()
    heir.ask("kept.setdefault('watch', cluster.kv.watch('config')).__enter__() and None")
    holder.ask("[kept.setdefault('hold', cluster.lock('l').acquire()).token, cluster.kv.put('config', b'1')]")
    assert heir.ask("kept['watch'].next(25).entry.value") == "1"
    heir.send("cluster.lock('l').acquire(timeout=60).token")
    wait_until(lambda: holder.ask("len(cluster.lock('l').info().waiters)") == 1, "the other asks for the lock")
    holder.kill()
    assert heir.answer(60)
    assert heir.ask("cluster.state") == "leader"
    heir.ask("cluster.kv.put('config', b'2')")
    assert heir.ask("kept['watch'].next(25).entry.value") == "2"


FORGETFUL = f"""
import sys
import tauraft

client = tauraft.Client("/raft/test", sys.argv[1:], session_ttl={ENDLESS_TTL_S})
client.start()
client.lock("l").acquire()
print("held", flush=True)
sys.stdin.readline()
"""


def test_a_remote_client_that_exits_without_closing_frees_its_locks_at_once(processes: Processes) -> None:
    node = processes.node()
    client = processes.script(FORGETFUL, *node.ask("cluster.addresses"))
    assert client.line() == "held"
    node.send("cluster.lock('l').acquire(timeout=25).token")
    assert client.end() == 0
    # A node cannot detect the death of a remote process, so the grant shows that the client closed its session at exit.
    assert node.answer()


def test_an_exiting_worker_frees_its_lock_even_if_its_node_process_died_first(processes: Processes) -> None:
    """When a service is stopped, the worker that runs the node may exit first, which disconnects the other workers."""
    members = processes.nodes(3, expect=3)
    worker = processes.node(data_dir=str(processes.directory / "d0"), session_ttl=ENDLESS_TTL_S)
    worker.ask("kept.update(hold=cluster.lock('report').acquire())")
    members[0].kill()
    assert worker.end() == 0
    assert members[1].ask("cluster.lock('report').acquire(timeout=25).token")


def test_errors_name_the_pid_of_a_paused_node_process(processes: Processes) -> None:
    holder = processes.node()
    standby = processes.node()
    holder.stop()
    try:
        with pytest.raises(WorkerError, match=f"process {holder.pid}") as caught:
            standby.ask("cluster.kv.put('k', b'v', timeout=2)")
        assert caught.value.kind in ("NoLeader", "Unavailable")
        late = processes.begin(start_timeout=3)
        with pytest.raises(WorkerError, match=f"NoLeader.*process {holder.pid}"):
            late.answer()
    finally:
        holder.go_on()
    assert processes.node().ask("cluster.kv.put('other', b'v')") > 0


def test_a_standby_takes_over_without_failed_writes_when_the_node_process_closes(processes: Processes) -> None:
    holder = processes.node()
    standby = processes.node()
    standby.ask("kept.setdefault('writes', Writes(cluster, 'w')) and None")
    wait_until(lambda: len(standby.ask("cluster.keys('w/')")) > 20, "some writes are made")
    assert holder.end() == 0
    wait_until(lambda: standby.ask("cluster.state") == "leader", "the standby takes the directory over")
    told = standby.ask("kept['writes'].end()")
    assert told["errors"] == []
    assert set(told["keys"]) <= set(standby.ask("cluster.keys('w/')"))
    print(f"longest gap {told['longest_gap_s']:.2f} s")


def test_a_program_without_the_nodes_listen_address_cannot_use_its_data_directory(processes: Processes) -> None:
    """Otherwise the program would take the node over when `tauraft up` restarts, and listen only on loopback.

    Other hosts could then no longer reach the member.
    """
    given = {"listen": ["0.0.0.0:0"], "encryption_key": "07" * 32}
    holder = processes.node(**given)
    for is_running in (True, False):
        late = processes.begin()
        with pytest.raises(WorkerError, match=r"DataDirectoryError.*program lacks: listen=\['0.0.0.0:0'\] and"):
            late.answer()
        if is_running:
            assert holder.end() == 0
    assert processes.node(**given).ask("cluster.state") == "leader"
