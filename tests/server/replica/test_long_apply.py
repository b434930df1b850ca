"""While a replica applies a slow entry, it stays in contact with the other replicas, which apply it concurrently."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from tauraft.fsm import tables
from tauraft.fsm.codecs.payloads import encode_message
from tauraft.limits import MIB, SECOND_NS
from tauraft.protocol.system import Open
from tauraft.server.replica import applying, long_apply
from tauraft.server.state_machine import has_spare_stack
from tauraft.server.state_machine.batch import Item
from tauraft.server.state_machine.handlers.interpreter import run_with_whole_stack
from tauraft_plugins.kv.fsm import KeyValue
from tauraft_primitives.kv.messages import Delete, Put, Write, WriteBatch
from tests.server.replica.cluster import Cluster

KEYS = 50
BATCH = WriteBatch(tuple(Write(f"k{number}", b"v") for number in range(KEYS)))


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Cluster:
    monkeypatch.setattr(tables, "PROGRESS_ROWS", 1)
    cluster = Cluster("abc").start()
    leader = cluster.elect("a")
    cluster.tick(5)
    leader.propose_system(Open(b"nonce", b"hash", 3_600 * SECOND_NS, "a", "host", 1, "test"))
    cluster.tick(2)
    return cluster


@pytest.fixture
def submit(cluster: Cluster) -> Callable[[Any], None]:
    (session,) = cluster["a"].machine.sessions
    sequences: Iterator[int] = iter(range(1, 1_000))

    def submit(command: Any) -> None:
        cluster["a"].intake.propose([Item(session.id, next(sequences), 0, 0, encode_message(command))])
        cluster.pump()

    return submit


def keys_of(cluster: Cluster, letter: str) -> Any:
    try:
        return cluster[letter].machine.tables["tauraft.kv/kv"]
    except KeyError:  # a replica loads the plugin when it applies the first put
        return ()


def slow_down(cluster: Cluster, monkeypatch: pytest.MonkeyPatch, letters: str, seen: Callable[[], object]) -> None:
    """Make each put take one heartbeat interval on the replicas in ``letters``.

    The other replicas keep running meanwhile, and ``seen`` is called after each slow put.
    """
    put = KeyValue._put

    def slow_put(fsm: KeyValue, *arguments: Any) -> None:
        put(fsm, *arguments)
        busy = [letter for letter in cluster.nodes if cluster[letter]._loop.is_turning]
        if not any(keys_of(cluster, letter) is fsm.kv for letter in letters):
            return
        cluster.clock.now_ns += SECOND_NS // 10
        frames, cluster.frames = cluster.frames, []
        for sender, to, frame in frames:
            if to in busy:
                cluster.frames.append((sender, to, frame))
            elif not cluster.drops(sender, to, frame):
                cluster[to].frames_received(sender, [frame])
        for letter in cluster.nodes:
            if letter not in busy:
                cluster[letter].turn()
        seen()

    monkeypatch.setattr(KeyValue, "_put", slow_put)


def test_followers_apply_a_long_entry_with_the_leader_and_start_no_election(
    cluster: Cluster, submit: Callable[[Any], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    term, seen = cluster["a"].raft.term, []
    slow_down(cluster, monkeypatch, "a", lambda: seen.append([len(keys_of(cluster, one)) for one in "abc"]))
    submit(BATCH)
    assert seen[4] == [5, KEYS, KEYS]
    cluster.tick(2)
    assert [cluster[letter].raft.term for letter in "abc"] == [term] * 3


def test_a_leader_keeps_leading_while_the_follower_that_it_needs_applies_a_long_entry(
    cluster: Cluster, submit: Callable[[Any], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.drops = lambda sender, to, frame: "c" in (sender, to)
    leads = []
    slow_down(cluster, monkeypatch, "b", lambda: leads.append(cluster["a"].roster.is_leader))
    submit(BATCH)
    cluster.tick(2)
    assert leads == [True] * KEYS


def test_a_follower_applies_a_backlog_of_slow_entries_one_per_turn(
    cluster: Cluster, submit: Callable[[Any], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.drops = lambda sender, to, frame: "c" in (sender, to)
    for number in range(10):
        submit(Put(f"k{number}", b"v"))
    cluster.drops = lambda sender, to, frame: False
    put, turn, counts = KeyValue._put, cluster["c"].turn, []

    def slow_put(fsm: KeyValue, *arguments: Any) -> Any:
        cluster.clock.now_ns += SECOND_NS // 20
        return put(fsm, *arguments)

    def counted_turn() -> None:
        turn()
        counts.append(len(keys_of(cluster, "c")))

    monkeypatch.setattr(KeyValue, "_put", slow_put)
    monkeypatch.setattr(cluster["c"], "turn", counted_turn)
    cluster.tick(15)
    assert set(counts) >= set(range(1, 11))
    assert cluster["c"].machine.tables.digest() == cluster["a"].machine.tables.digest()


def test_a_leader_is_replaced_if_its_handler_keeps_writing_for_too_long(
    cluster: Cluster, submit: Callable[[Any], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(long_apply, "LONGEST_NS", SECOND_NS)
    is_replaced = []
    slow_down(
        cluster,
        monkeypatch,
        "a",
        lambda: is_replaced.append(cluster["b"].roster.is_leader or cluster["c"].roster.is_leader),
    )
    submit(BATCH)
    assert not any(is_replaced[:10])
    assert is_replaced[-1]


def test_a_failure_to_send_stops_the_replica_and_is_not_the_answer_of_the_command(
    cluster: Cluster, submit: Callable[[Any], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(raft: object) -> None:
        raise OSError("the log cannot be read")

    slow_down(cluster, monkeypatch, "a", lambda: None)
    monkeypatch.setattr(type(cluster["a"].raft), "signs_of_life", fail)
    with pytest.raises(OSError, match="the log cannot be read"):
        submit(BATCH)
    assert len(keys_of(cluster, "a")) == KEYS


def test_nothing_is_sent_from_a_deep_stack_or_from_another_thread() -> None:
    def near_the_limit() -> bool:
        try:
            return near_the_limit()
        except RecursionError:
            return has_spare_stack()

    assert has_spare_stack()
    assert not near_the_limit()
    assert not run_with_whole_stack(has_spare_stack)


def test_large_deleted_rows_are_hashed_and_freed_without_waiting_for_a_checkpoint(
    cluster: Cluster, submit: Callable[[Any], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    for number in range(6):
        submit(Put(f"k{number}", bytes(MIB // 8)))
    cluster["a"].machine.tables.digest()
    monkeypatch.setattr(applying, "MAX_UNHASHED_BYTES", MIB // 4)
    for number in range(6):
        submit(Delete(f"k{number}"))
        assert len(keys_of(cluster, "a").stale) <= 2
