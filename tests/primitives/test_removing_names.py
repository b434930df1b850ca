"""Tests that every named object can be removed, and that many unused names do not hide the important ones."""

import pytest

from tauraft.errors import InvalidArgument, StaleClaim
from tauraft.testing import MemoryCluster
from tauraft_plugins.counters.fsm import Counters
from tauraft_plugins.cron.fsm import Cron
from tauraft_plugins.once.fsm import Once
from tauraft_plugins.queues.fsm import MAX_SWEPT, Queues
from tauraft_primitives.counters.messages import Add
from tauraft_primitives.once.messages import AskOnce, Begin, Finish, ForgetOnce
from tauraft_primitives.queues.messages import Bury, Declare, Pause, Purge
from tests.primitives.cron.jobs import Runner, declare
from tests.primitives.harness import Harness
from tests.primitives.queue_commands import claim, claim_bodies, put, wait_for_claim


@pytest.fixture
def cluster():
    with MemoryCluster() as cluster:
        yield cluster


def rows_of(cluster, prefix):
    return {table.name: table.rows for table in cluster.tables() if table.name.startswith(prefix) and table.rows}


@pytest.mark.parametrize(("level", "rows"), [(2, 1), (3, 0)])
def test_a_counter_that_returns_to_zero_loses_its_row_from_level_3(level, rows):
    replica = Harness(Counters, level=level)
    session = replica.open()
    assert [session.run(Add("x", n)).value for n in (2, -2)] == [2, 0]
    assert len(replica.fsm(Counters).counters) == rows


def test_a_name_of_ids_is_kept_until_it_is_forgotten(cluster):
    ids = cluster.ids("x")
    assert [ids.next(), ids.next()] == [1, 2]
    assert [ids.forget(), ids.forget()] == [True, False]
    assert rows_of(cluster, "tauraft_ids") == {}
    assert ids.next() == 1


@pytest.mark.slow
def test_deleting_a_queue_removes_items_in_every_state_and_its_settings(cluster):
    queue, neighbour = cluster.queue("q", max_attempts=3), cluster.queue("q2")
    neighbour.put("kept")
    queue.put("done", id="once", dedupe_for=3_600)
    queue.claim().ack()
    queue.put("dead")
    queue.claim().bury("bad")
    queue.put("claimed", group="g")
    claimed = queue.claim()
    queue.put("behind it", group="g")
    queue.put("later", delay=3_600, ttl=7_200)
    queue.put_many(["ready"] * (2 * MAX_SWEPT))
    queue.pause()

    assert queue.delete() == 2 * MAX_SWEPT + 4
    with pytest.raises(StaleClaim):
        claimed.ack()
    assert neighbour.pop().body == b"kept"
    assert cluster.sql("SELECT key_0 FROM tauraft_queues_items").rows == (("q2",),)
    assert set(rows_of(cluster, "tauraft_queues")) == {"tauraft_queues_items", "tauraft_queues_ledger"}
    assert not queue.put("again", id="once").duplicate
    assert queue.pop().body == b"again"
    assert cluster.sql("SELECT max_attempts FROM tauraft_queues_queues").rows == ((3,),), "the handle declares it again"


def test_an_item_put_during_a_deletion_goes_to_a_worker_that_kept_waiting():
    replica = Harness(Queues)
    session = replica.open()
    session.run(Pause("q", True))
    for _ in range(MAX_SWEPT):
        put(session, "old")
    waiting = wait_for_claim(replica.open())
    first = session.run(Purge("q", everything=True)).value
    put(session, "new", id="zzz")
    last = session.run(Purge("q", up_to=first.up_to, everything=True, after_id=first.after_id)).value
    assert (first.count, last.count, last.after_id) == (MAX_SWEPT, 0, None)
    assert [item.body for item in waiting.value] == [b"new"]
    assert claim_bodies(session) == []


def finish(session, ttl):
    session.run(Finish("x", session.run(Begin("x")).value.token, b"result", ttl))


def test_a_result_is_deleted_after_its_ttl_even_across_a_snapshot():
    replica = Harness(Once)
    finish(replica.open(), ttl=10)
    replica.restore()
    replica.advance(9.9)
    assert replica.query(AskOnce("x")).result == b"result"
    replica.advance(0.1)
    assert replica.query(AskOnce("x")).state == "idle"


def test_the_ttl_of_a_forgotten_result_does_not_delete_the_next_one():
    replica = Harness(Once)
    session = replica.open()
    finish(session, ttl=10)
    session.run(ForgetOnce("x"))
    finish(session, ttl=None)
    replica.advance(1_000)
    assert replica.query(AskOnce("x")).result == b"result"


def test_the_handle_passes_its_ttl_and_refuses_a_bad_one(cluster):
    cluster.once("kept").run(lambda turn: "a")
    cluster.once("expiring", ttl=5).run(lambda turn: "b")
    cluster.advance(6)
    assert [cluster.once(name).result() for name in ("kept", "expiring")] == [b"a", None]
    with pytest.raises(InvalidArgument, match="ttl"):
        cluster.once("x", ttl=0)


def test_queues_with_items_stay_in_the_metrics_among_many_empty_ones():
    replica = Harness(Queues)
    session = replica.open()
    for number in range(300):
        session.run(Declare(f"empty/{number}", 3))
    put(session, queue="waiting")
    put(session, queue="work")
    session.run(Bury(claim(session, "work").token, "bad"))
    items = replica.measured("tauraft_queue_items")
    assert items[("queue", "work"), ("state", "dead")] == items[("queue", "waiting"), ("state", "ready")] == 1


def test_a_failing_job_stays_in_the_metrics_among_many_others(monkeypatch):
    monkeypatch.setattr("tauraft.server.state_machine.runner.MAX_MEASUREMENTS", 4)
    replica = Harness(Cron)
    for job in ("a", "b", "z"):
        declare(replica, job=job)
    runner = Runner(replica, "z")
    replica.advance(10)
    runner.run(error="failed")
    assert replica.measured("tauraft_cron_failures_since_success")[(("cron", "z"),)] == 1
