"""Basic scenarios on real nodes over libp2p: forming a cluster, forwarding, operations, membership and reboots."""

from __future__ import annotations

import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import pytest

import tauraft
from tauraft.fsm import Command
from tauraft_primitives.kv.messages import Put
from tests.cluster.harness import ENDLESS_TTL_S
from tests.cluster.nodes import NAMESPACE, Nodes, free_port, roles
from tests.polling import wait_until

pytestmark = pytest.mark.slow


@dataclass(frozen=True, slots=True)
class Unknown(Command[None], fsm="nobody.knows"):
    name: str


def test_three_nodes_elect_one_leader_and_read_what_it_wrote(nodes: Nodes) -> None:
    leader, *followers = nodes.voters("a", "b", "c")
    assert leader.is_leader and leader.state == "leader"
    assert [node.state for node in followers] == ["follower", "follower"]
    assert {node.leader and node.leader.peer_id for node in followers} == {leader.peer_id}
    leader.set("k", "v")
    assert [node.get("k") for node in followers] == [b"v", b"v"]

    with pytest.raises(tauraft.NotLeader) as caught:
        followers[0].apply(Put("k", b"w"), forward=False)
    assert caught.value.leader is not None and caught.value.leader.peer_id == leader.peer_id
    assert leader.apply(Put("k", b"w"), forward=False) > 0

    followers[0].set("k", "through a follower")
    assert leader.get("k") == b"through a follower"
    with nodes.keep(tauraft.Client(NAMESPACE, followers[1].addresses)) as client:
        client.set("k", "through a client")
        assert client.get("k") == b"through a client"
        assert {member.peer_id for member in client.members()} == {node.peer_id for node in (leader, *followers)}


def test_the_leader_a_follower_and_a_client_all_serve_set_get_delete_and_keys(nodes: Nodes) -> None:
    leader, follower, _ = nodes.voters("a", "b", "c")
    with nodes.keep(tauraft.Client(NAMESPACE, follower.addresses)) as client:
        for one in (leader, follower, client):
            assert one.get("missing") is None
            assert one.keys() == []
            one.set("text", "t")
            one.set("bytes", b"\x00\xff")
            one.set("empty", b"")
            one.set("text/2", "u")
            assert (one.get("text"), one.get("bytes"), one.get("empty")) == (b"t", b"\x00\xff", b"")
            assert one.keys() == ["bytes", "empty", "text", "text/2"]
            assert one.keys("text") == ["text", "text/2"]
            assert one.delete("text") is True
            assert one.delete("text") is False
            for wrong in (lambda one=one: one.set("", "v"), lambda one=one: one.get("")):
                with pytest.raises(tauraft.InvalidArgument):
                    wrong()
            with pytest.raises(TypeError):
                one.set("k", None)
            with pytest.raises(TypeError):
                one.set("k")
            for name in ("bytes", "empty", "text/2"):
                assert one.delete(name)
        # A command that is in flight while the client moves is sent twice, and its refusal then has an unknown outcome.
        wait_until(lambda: client.status().peer_id == leader.peer_id, "the client has moved to the leader")
        for one in (leader, follower, client):
            with pytest.raises(tauraft.InvalidCommand):
                one.submit(Unknown("x"))


def test_a_node_alone_forms_a_cluster_that_later_ones_join(nodes: Nodes) -> None:
    (first,) = nodes.start("a")
    assert first.is_leader and roles(first) == ["voter"]
    first.set("k", "v")
    (second,) = nodes.start("b")
    assert second.get("k") == b"v"
    (third,) = nodes.start("c")
    assert third.get("k") == b"v"
    wait_until(lambda: roles(first) == ["voter"] * 3, "three members are three voters")
    assert {node.wait_for_leader(30).peer_id for node in (first, second, third)} == {first.peer_id}


def test_two_nodes_started_at_the_same_instant_are_one_cluster(nodes: Nodes) -> None:
    started = nodes.start("a", "b")
    assert len({node.status().cluster_id for node in started}) == 1
    wait_until(lambda: len(started[0].members()) == 2, "both are members")
    started[0].set("k", "v")
    assert [node.get("k") for node in started] == [b"v"] * 2


def test_three_nodes_staggered_by_some_hundred_milliseconds_are_one_cluster(nodes: Nodes) -> None:
    started = nodes.start("a", "b", "c", delays_s=(0, 0.2, 0.5))
    assert len({node.status().cluster_id for node in started}) == 1
    wait_until(lambda: roles(started[2]) == ["voter"] * 3, "all are voters")


def test_a_node_joins_through_the_address_of_a_member_that_is_not_the_leader(nodes: Nodes) -> None:
    (first,) = nodes.start("a", discovery=(), bootstrap_timeout=0)
    second = nodes.make("b", discovery=(), peers=first.addresses).start(timeout=30)
    third = nodes.make("c", discovery=(), peers=second.addresses).start(timeout=30)
    wait_until(lambda: len(third.members()) == 3, "the third was told of the first")
    assert third.wait_for_leader(30).peer_id == first.peer_id
    assert len({node.status().cluster_id for node in (first, second, third)}) == 1


def test_expect_delays_bootstrap_until_all_nodes_are_running(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tauraft.formation.driver.SPEAK_AFTER_S", 0)

    def failure_of_a_lone_start() -> str:
        with pytest.raises(tauraft.NoLeader) as caught:
            nodes.make("a", expect=3, bootstrap_timeout=0).start(timeout=2)
        return str(caught.value)

    # On a busy machine, a start may time out before the node has begun to search.
    wait_until(lambda: "1 of 3 expected nodes are running" in failure_of_a_lone_start(), "the node says why it waits")
    started = nodes.start("a", "b", "c", expect=3)
    assert len({node.status().cluster_id for node in started}) == 1
    assert roles(started[0]) == ["voter"] * 3


def test_without_a_quorum_a_member_serves_status_stale_reads_and_backups_even_after_a_restart(
    nodes: Nodes,
) -> None:
    leader, *others = nodes.voters("a", "b", "c")
    for number in range(20):
        leader.kv.put(f"k{number}", b"v")
    wait_until(lambda: others[0].status().applied_index >= leader.status().applied_index, "it has all")
    survivor = others[0]
    leader.close()
    others[1].close()

    def begin(member: tauraft.Cluster) -> None:
        with suppress(tauraft.TauraftError):  # start() waits for the other members until this one is closed
            member.start(timeout=60)

    for way in ("runs on", "begins again"):
        if way == "begins again":
            survivor.close()
            restarted = nodes.make(str(survivor.options.label))
            threading.Thread(target=begin, args=(restarted,), daemon=True).start()
        client = nodes.keep(tauraft.Client(NAMESPACE, data_dir=survivor.options.data_dir, stale=True)).start(timeout=20)
        wait_until(lambda client=client: client.status().leader is None, "whoever led last has stepped down")
        wait_until(
            lambda client=client: "1 of 3 members running" in client.status().warnings[0],
            "it says why nothing is written",
        )
        assert len(client.kv.keys()) == 20 and client.sql("SELECT count(*) FROM kv")[0][0] == 20
        assert b"".join(client.backup())
        client.close()


def test_a_single_node_leads_serves_and_refuses_impossible_membership_changes(nodes: Nodes) -> None:
    (node,) = nodes.start("a")
    assert node.is_leader and node.state == "leader"
    (member,) = node.members()
    assert (member.peer_id, member.role, member.is_leader) == (node.peer_id, "voter", True)
    assert node.leader is not None and node.leader.peer_id == node.peer_id
    node.set("k", "v")
    assert (node.get("k"), node.keys(), node.delete("k")) == (b"v", ["k"], True)
    assert node.barrier(timeout=30) > 0
    with pytest.raises(tauraft.Refused, match="no other voter"):
        node.transfer_leadership()
    with pytest.raises(tauraft.Refused, match="no other voter"):
        node.transfer_leadership("12D3KooWNobody")
    with pytest.raises(tauraft.Refused, match="is not a member"):
        node.add_voter("12D3KooWNobody")
    node.remove_server("12D3KooWNobody")  # removing a peer that is not a member succeeds
    with pytest.raises(tauraft.Refused):
        node.remove_server(node.peer_id)
    assert node.snapshot() > 0
    assert node.status().warnings == ("the only voter stores its data on one disk; if that disk fails, data is lost",)


def test_barriers_and_timeouts_out_of_bounds_are_refused_before_anything_is_sent(nodes: Nodes) -> None:
    (node,) = nodes.start("a")
    revision = node.status().revision
    for seconds in (0, -1, 30.1):
        with pytest.raises(tauraft.InvalidBarrier):
            node.barrier(timeout=seconds)
    for seconds in (0, -1, 60.1):
        with pytest.raises(tauraft.InvalidTimeout):
            node.apply(Put("k", b"v"), timeout=seconds)
        with pytest.raises(tauraft.InvalidTimeout):
            node.get("k", timeout=seconds)
    assert node.status().revision == revision
    assert node.barrier(timeout=30) > revision
    assert node.apply(Put("k", b"v"), timeout=60) > revision


def test_leadership_is_transferred_from_any_member_and_the_new_leader_serves(nodes: Nodes) -> None:
    leader, follower, other = nodes.voters("a", "b", "c")
    follower.transfer_leadership(follower.peer_id)
    wait_until(lambda: follower.is_leader, "the follower was given the lead")
    follower.set("k", "v")
    assert [node.get("k") for node in (leader, other)] == [b"v", b"v"]
    follower.transfer_leadership()
    wait_until(lambda: not follower.is_leader and follower.leader, "another leads")
    follower.set("k", "w")


def test_members_are_removed_and_added_from_a_node_that_does_not_lead(nodes: Nodes) -> None:
    leader, follower, third = nodes.voters("a", "b", "c")
    identity = third.peer_id
    follower.remove_server(identity)
    wait_until(lambda: len(leader.members()) == 2, "the third is out")
    follower.remove_server(identity)  # the removal is idempotent
    third.close()
    leader.set("meanwhile", "v")
    back = nodes.again(third)
    assert (back.peer_id, back.get("meanwhile")) == (identity, b"v")
    wait_until(lambda: roles(leader) == ["voter"] * 3, "who starts again asks for its place, and is promoted")


def test_add_voter_succeeds_on_the_leader_and_on_a_learner(nodes: Nodes) -> None:
    started = nodes.start("a", "b", "c", max_voters=1)
    wait_until(lambda: roles(started[0]) == ["voter", "learner", "learner"], "one votes, as was asked for")
    leader, second, third = sorted(started, key=lambda node: not node.is_leader)
    assert third.state == "learner"
    leader.add_voter(second.peer_id)
    third.add_voter(third.peer_id)
    assert roles(leader) == ["voter"] * 3
    third.add_voter(second.peer_id)  # adding a voter is idempotent
    third.set("k", "v")
    assert leader.get("k") == b"v"


def test_the_leader_removes_itself_cleanly(nodes: Nodes) -> None:
    leader, *others = nodes.voters("a", "b", "c")
    leader.remove_server(leader.peer_id)
    wait_until(lambda: any(node.is_leader for node in others), "another leads")
    others[0].set("k", "v")
    assert len(others[0].members()) == 2


def test_a_node_that_leaves_on_close_is_no_member_any_more(nodes: Nodes) -> None:
    leader, follower, third = nodes.voters("a", "b", "c", on_close="leave")
    third.close()
    assert len(leader.members()) == 2
    leader.close()
    wait_until(lambda: len(follower.members()) == 1, "the leader left too")
    follower.set("k", "v")


def test_a_leaving_node_demotes_a_voter_that_is_down(nodes: Nodes) -> None:
    down, leaving, staying = nodes.make("a", expect=3), *(nodes.make(n, expect=3, on_close="leave") for n in "bc")
    with ThreadPoolExecutor(3) as threads:
        list(threads.map(lambda node: node.start(40), (down, leaving, staying)))
    wait_until(lambda: roles(staying) == ["voter"] * 3, "all are voters")
    down.close()
    leaving.close()
    staying.set("k", "v")
    assert roles(staying) == ["voter", "learner"]
    assert nodes.again(down).get("k") == staying.get("k")


def test_a_leaving_leader_releases_its_lock_before_it_leaves(nodes: Nodes) -> None:
    (old,), (new,) = (nodes.start(name, on_close="leave", session_ttl=ENDLESS_TTL_S) for name in "ab")
    old.lock("x").acquire()
    old.close(0)
    assert roles(new) == ["voter"]
    assert new.lock("x").acquire(timeout=30)


@pytest.mark.parametrize("order", ["holder first", "standby first", "at once"])
def test_a_node_with_a_standby_leaves_only_when_both_processes_have_closed(nodes: Nodes, order: str) -> None:
    (holder,), (standby,), (new,) = (nodes.start(name, on_close="leave") for name in "aab")
    if order == "at once":
        with ThreadPoolExecutor(2) as threads:
            list(threads.map(lambda node: node.close(), (holder, standby)))
    else:
        first, last = (holder, standby) if order == "holder first" else (standby, holder)
        first.close()
        assert len(new.members()) == 2
        last.close()
    new.set("k", "v")
    assert [member.peer_id for member in new.members()] == [new.peer_id]


def test_a_standby_that_closes_just_after_the_node_process_does_not_take_over(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tauraft.node.shutdown.STANDBYS_TIMEOUT_S", 60.0)
    (holder,), (standby,), (new,) = (nodes.start(name, on_close="leave") for name in "aab")
    with ThreadPoolExecutor(1) as threads:
        closing = threads.submit(holder.close)
        with pytest.raises(TimeoutError):
            closing.result(1)
        standby.set("k", "v")
        assert standby.state == "standby"
        standby.close()
        closing.result(30)
    assert [member.peer_id for member in new.members()] == [new.peer_id]


def test_nodes_that_close_at_once_all_leave(nodes: Nodes) -> None:
    *leaving, last = nodes.voters("a", "b", "c", on_close="leave")
    with ThreadPoolExecutor(2) as threads:
        list(threads.map(lambda node: node.close(), leaving))
    last.set("k", "v")
    assert len(last.members()) == 1


def test_a_rollout_replaces_every_node_by_one_with_an_empty_disk_and_loses_nothing(nodes: Nodes) -> None:
    """As in a Kubernetes Deployment, each new node is ready before an old one is stopped."""
    serving = nodes.voters("a", "b", "c", on_close="leave")
    for count, name in enumerate(("d", "e", "f"), 1):
        (new,) = nodes.start(name, on_close="leave")
        assert serving[1].counter("n").add() == count
        serving.pop(0).close()
        serving.append(new)
        wait_until(lambda: roles(new) == ["voter"] * 3, "the new one has the place of the old one")  # noqa: B023
    assert {member.peer_id for member in new.members()} == {node.peer_id for node in serving}
    assert new.counter("n").get() == 3


def test_add_voter_with_an_address_admits_a_node_that_waits_for_a_cluster(nodes: Nodes) -> None:
    (leader,) = nodes.start("a", discovery=(), bootstrap_timeout=0)
    port = free_port()
    lone = nodes.make("b", discovery=(), expect=2, listen=[f"/ip4/127.0.0.1/tcp/{port}"])
    with ThreadPoolExecutor(1) as threads:
        starting = threads.submit(lone.start, 30)
        peer_id = wait_until(lambda: _peer_id(lone), "it listens, and has found nobody")
        leader.add_voter(peer_id, f"/ip4/127.0.0.1/tcp/{port}")
        starting.result()
    assert roles(leader) == ["voter", "voter"]
    assert "two voters" in " ".join(leader.status().warnings)


def _peer_id(starting: tauraft.Cluster) -> str:
    try:
        return starting.peer_id
    except tauraft.Shutdown:
        return ""


def test_a_follower_a_leader_and_all_reboot_and_nothing_is_lost(nodes: Nodes) -> None:
    leader, follower, third = nodes.voters("a", "b", "c")
    leader.set("before", "1")

    follower.close()
    leader.set("while the follower was away", "2")
    follower = nodes.again(follower)
    assert follower.get("while the follower was away") == b"2"
    assert follower.state == "follower"

    old = leader.peer_id
    leader.close()
    third.set("while the old leader was away", "3", timeout=30)
    leader = nodes.again(leader)
    assert leader.peer_id == old
    assert leader.get("while the old leader was away") == b"3"

    for node in (leader, follower, third):
        node.close()
    again = nodes.start("a", "b", "c")
    expected = ["before", "while the follower was away", "while the old leader was away"]
    assert [node.keys() for node in again] == [expected] * 3


def test_snapshots_that_another_member_left_in_the_directory_are_set_aside(
    nodes: Nodes, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (first,) = nodes.start("a", discovery=(), bootstrap_timeout=0)
    first.set("of the other", "v")
    assert first.snapshot() > 0
    first.close()
    stale = tmp_path / "a" / "raft-test" / "snapshots"
    fresh = nodes.make("b", discovery=(), bootstrap_timeout=0)
    shutil.copytree(stale, tmp_path / "b" / "raft-test" / "snapshots")
    shutil.copy(tmp_path / "a" / "format", tmp_path / "b" / "format")
    for directory in (tmp_path / "b", tmp_path / "b" / "raft-test"):
        directory.chmod(0o700)
    fresh.start(timeout=20)
    assert fresh.peer_id != first.peer_id and fresh.keys() == []
    fresh.set("k", "v")
    fresh.snapshot()
    fresh.close()
    assert nodes.make("b", discovery=(), bootstrap_timeout=0).start(timeout=20).keys() == ["k"]
    assert "contained another member's snapshots" in caplog.text
    assert len(list((tmp_path / "b" / "raft-test" / "snapshots-of-another-1").iterdir())) == 1


def test_operations_raise_shutdown_before_start_and_already_closed_after_close(nodes: Nodes) -> None:
    fresh = nodes.make("a")
    operations = {
        "set": lambda c: c.set("k", "v"),
        "get": lambda c: c.get("k"),
        "delete": lambda c: c.delete("k"),
        "keys": lambda c: c.keys(),
        "apply": lambda c: c.apply(Put("k", b"v")),
        "submit": lambda c: c.submit(Put("k", b"v")),
        "barrier": lambda c: c.barrier(),
        "status": lambda c: c.status(),
        "members": lambda c: c.members(),
        "wait_for_leader": lambda c: c.wait_for_leader(1),
        "add_voter": lambda c: c.add_voter("x"),
        "remove_server": lambda c: c.remove_server("x"),
        "transfer_leadership": lambda c: c.transfer_leadership(),
        "snapshot": lambda c: c.snapshot(),
        "sql": lambda c: c.sql("select 1"),
        "lock": lambda c: c.lock("l").acquire(),
        "kv.items": lambda c: c.kv.items(),
        "session": lambda c: c.session.id,
        "transaction": lambda c: c.transaction(Put("k", b"v")),
    }
    for name, operation in operations.items():
        with pytest.raises(tauraft.Shutdown) as caught:
            operation(fresh)
        assert not isinstance(caught.value, tauraft.AlreadyClosed), name
    fresh.start(timeout=30)
    fresh.close()
    fresh.close()
    assert fresh.state == "stopped" and fresh.leader is None and not fresh.is_leader
    for name, operation in operations.items():
        with pytest.raises(tauraft.AlreadyClosed):
            operation(fresh)
        assert name
    fresh.start(timeout=30)
    assert fresh.kv.get("nothing") is None
    fresh.close()


def test_without_a_quorum_calls_raise_no_leader_and_report_the_unreachable_members(nodes: Nodes) -> None:
    leader, follower, third = nodes.voters("a", "b", "c")
    leader.set("k", "v")
    follower.close()
    third.close()
    wait_until(lambda: leader.state != "leader", "it steps down when it hears no quorum")
    with pytest.raises(tauraft.NoLeader):
        leader.wait_for_leader(0.5)
    wait_until(lambda: any(text.startswith("waiting: 1 of 3") for text in leader.status().warnings), "it misses both")
    with pytest.raises(tauraft.NoLeader, match=r"waiting: 1 of 3 members running \(.* not reachable\)"):
        leader.set("k", "w", timeout=0.5)
    assert leader.kv.get("k", consistency="stale").value == b"v"
