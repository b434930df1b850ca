"""Sends SIGKILL and SIGSTOP to real members: the leader, a follower, or a majority.

``test_one_host.py`` tests killing all members.
"""

from __future__ import annotations

import pytest

from tests.cluster.harness import ROOT, Processes, WorkerError
from tests.cluster.voters import voters
from tests.polling import wait_until

POOL = """
import sys, threading
sys.path.insert(0, sys.argv[1])
import tauraft, worker_pool
with tauraft.Cluster("/raft/test", data_dir=sys.argv[2], preset="local") as cluster:
    stop = threading.Event()
    worker = threading.Thread(target=worker_pool.work, args=(cluster, stop))
    worker.start()
    print("works", flush=True)
    sys.stdin.read()
    stop.set()
    worker.join()
"""


def test_a_killed_leader_is_replaced_without_data_loss_and_rejoins_as_a_follower(
    processes: Processes,
) -> None:
    leader, follower, third = voters(processes)
    follower.ask("kept.setdefault('writes', Writes(cluster, 'w')) and None")
    wait_until(lambda: len(follower.ask("cluster.keys('w/')")) > 20, "some writes are made")
    peer_id = leader.ask("cluster.peer_id")
    leader.kill()
    follower.ask("cluster.set('after', 'the kill')")
    assert sorted(node.ask("cluster.state") for node in (follower, third)) == ["follower", "leader"]
    told = follower.ask("kept['writes'].end()")
    assert told["errors"] == []
    assert set(told["keys"]) <= set(third.ask("cluster.keys('w/')"))
    print(f"longest gap {told['longest_gap_s']:.2f} s")

    back = processes.again(leader)
    assert back.ask("(cluster.peer_id, cluster.get('after'))") == [peer_id, "the kill"]
    assert back.ask("cluster.state") == "follower"


@pytest.mark.slow
def test_writes_need_only_a_majority_and_killed_followers_catch_up(
    processes: Processes,
) -> None:
    # The ttl is long because no session can be renewed without a majority, and a restart is slow on a busy machine.
    leader, follower, third = voters(processes, session_ttl=60)
    third.kill()
    leader.ask("cluster.set('one', 'away')")
    follower.kill()
    with pytest.raises(WorkerError) as caught:
        leader.ask("cluster.set('two', 'away', timeout=2)")
    assert caught.value.kind in ("NoLeader", "Unavailable")
    third, follower = processes.again(third), processes.again(follower)
    assert third.ask("cluster.get('one')") == "away"
    third.ask("cluster.set('none', 'away')")
    assert leader.ask("cluster.get('none')") == follower.ask("cluster.get('none')") == "away"


@pytest.mark.slow
def test_a_paused_leader_is_replaced_and_finds_its_lock_lost_when_it_resumes(processes: Processes) -> None:
    leader, follower, _ = voters(processes, session_ttl=5)
    leader.ask("kept.setdefault('hold', cluster.lock('l').acquire()).token")
    leader.stop()
    try:
        token = follower.ask("kept.setdefault('hold', cluster.lock('l').acquire(timeout=25)).token")
    finally:
        leader.go_on()
    with pytest.raises(WorkerError) as caught:
        leader.ask("kept['hold'].check()")
    assert caught.value.kind in ("LockLost", "SessionLost")
    assert follower.ask("kept['hold'].check()") is None
    assert token == follower.ask("cluster.lock('l').info().token")


@pytest.mark.slow
def test_the_example_worker_keeps_working_when_the_leaders_host_fails(processes: Processes) -> None:
    """A stopped process simulates a host that has lost power, because its connections stay open."""
    leader, follower, _ = voters(processes)
    pool = processes.script(POOL, str(ROOT / "examples"), str(processes.directory / "d9"))
    assert pool.line() == "works"
    leader.stop()
    follower.ask("cluster.queue('jobs').put('late', id='late').id")
    wait_until(lambda: follower.ask("cluster.get('results/late')") == "LATE", "the worker does what came afterwards")
    assert pool.end() == 0
    assert pool.errors == ""
