"""Tests what continues and what stays lost when a new session replaces a lost one (docs/internals/sessions.md)."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from typing import Any

import pytest

from tauraft import errors
from tauraft.facade._blocking.caller import Caller
from tauraft.facade._blocking.primitives import Primitives, Session
from tauraft_plugins.cron.fsm import Cron
from tauraft_plugins.fencing.fsm import HOLDERS, Fencing
from tests.async_tests import on_both_backends
from tests.facade.concurrency import InThread
from tests.facade.facades import NAMESPACE, awaited, blocking, end_session
from tests.polling import wait_until
from tests.server.service.machine_replica import MachineHost


@pytest.fixture
def host() -> MachineHost:
    return MachineHost([*HOLDERS, Fencing, Cron])


@pytest.fixture
def cluster(host: MachineHost) -> Iterator[Primitives]:
    with blocking(host) as cluster:
        yield cluster


def test_a_lost_session_is_replaced_and_the_callback_gets_the_new_one(host: MachineHost) -> None:
    told: list[int] = []

    def tell(session: Session) -> None:
        told.append(session.id)

    with Primitives(NAMESPACE, Caller(host.open, timeout=5, session_ttl=10, label="test"), tell) as cluster:
        first = cluster.session
        before = first.id
        end_session(host, cluster)
        assert first.lost.wait(5)
        cluster.kv.put("a", b"1")
        assert cluster.session.id > before and first.id == before
        assert not cluster.session.lost.is_set()
        wait_until(lambda: told == [cluster.session.id], "it is told", timeout_s=5)


def test_a_watch_misses_no_event_across_a_session_loss(host: MachineHost, cluster: Primitives) -> None:
    with blocking(host) as other, cluster.kv.watch(prefix="a") as watch:
        other.kv.put("a/1", b"")
        lost = cluster.session.lost
        end_session(host, cluster)
        other.kv.put("a/2", b"")
        assert lost.wait(5)
        other.kv.put("a/3", b"")
        assert [watch.next(5).key for _ in range(3)] == ["a/1", "a/2", "a/3"]


def test_a_waiting_claim_continues_in_the_next_session(host: MachineHost, cluster: Primitives) -> None:
    waits = InThread(lambda: cluster.queue("q").claim(timeout=None))
    wait_until(lambda: bool(cluster._caller.session._outstanding), "it waits", timeout_s=5)
    lost = cluster.session.lost
    end_session(host, cluster)
    assert lost.wait(5)
    cluster.queue("q").put(b"x")
    assert waits.value().body == b"x"
    cluster.close(0)  # do not wait for the claim to be settled


@pytest.mark.parametrize("take", ["lock", "semaphore", "leadership"])
def test_a_waiting_acquire_or_campaign_continues_in_the_next_session(
    host: MachineHost, cluster: Primitives, take: str
) -> None:
    def taken(of: Primitives) -> Any:
        makes: dict[str, Any] = {
            "lock": lambda: of.lock("x"),
            "semaphore": lambda: of.semaphore("x", 1),
            "leadership": lambda: of.election("x").leadership(),
        }
        return makes[take]()

    with blocking(host) as other:
        with taken(other):
            waits = InThread(lambda: taken(cluster).__enter__())
            wait_until(lambda: bool(cluster._caller.session._outstanding), "it waits", timeout_s=5)
            lost = cluster.session.lost
            end_session(host, cluster)
            assert lost.wait(5)
        assert not waits.value().lost.is_set()
    cluster.close(0)  # do not wait for the block, which never ends


def test_calls_raise_lock_lost_inside_a_lost_block_and_work_after_it(host: MachineHost, cluster: Primitives) -> None:
    with pytest.raises(errors.LockLost, match="'x'"), cluster.lock("x") as hold:
        end_session(host, cluster)
        assert hold.lost.wait(5)
        for call in (lambda: cluster.kv.put("a", b""), lambda: cluster.kv.get("a"), cluster.lock("y").acquire):
            with pytest.raises(errors.LockLost, match="Exit the block"):
                call()
        InThread(lambda: cluster.kv.put("from another thread", b"")).value()
    cluster.kv.put("a", b"")
    with cluster.lock("x"):
        pass


@on_both_backends
async def test_an_async_task_can_use_the_cluster_after_leaving_a_lost_block(host: MachineHost) -> None:
    async with awaited(host) as cluster:
        with pytest.raises(errors.LockLost):
            async with cluster.lock("x") as hold:
                end_session(host, cluster)
                await hold.lost.wait()
                await cluster.kv.get("never answered here")
        await cluster.kv.put("a", b"")


def test_a_grant_requested_in_the_lost_session_raises_session_lost(host: MachineHost, cluster: Primitives) -> None:
    asked, before = cluster.now(), cluster.session.id
    end_session(host, cluster)
    wait_until(lambda: cluster.session.id > before, "another one is open", timeout_s=5)
    with pytest.raises(errors.SessionLost):
        cluster.tenure(ttl=None, started=asked, renewal=None)


def test_cron_functions_keep_running_in_the_next_session(host: MachineHost, cluster: Primitives) -> None:
    ran = threading.Semaphore(0)

    @cluster.cron("@every 1h", name="job")
    def job(tick: Any) -> None:
        ran.release()

    cluster.schedules.trigger("job")
    assert ran.acquire(timeout=5)
    lost = cluster.session.lost
    end_session(host, cluster)
    assert lost.wait(5)
    cluster.schedules.trigger("job")
    assert ran.acquire(timeout=10)


def test_a_partition_worker_rejoins_in_the_next_session(host: MachineHost, cluster: Primitives) -> None:
    with cluster.partitioner("p", 1) as worker:
        first = worker.next(5)
        end_session(host, cluster)
        assert first.lost.wait(5)
        assert worker.next().token > first.token


def test_a_group_member_rejoins_with_the_same_id_and_a_new_token(host: MachineHost, cluster: Primitives) -> None:
    with blocking(host) as other, other.group("g").watch() as watched:
        watched.next(5)
        with cluster.group("g").join(b"one", id="a") as me:
            me.update(b"two")
            before, lost = me.token, me.lost
            assert [watched.next(5)[0].metadata for _ in range(2)] == [b"one", b"two"]
            for _ in range(2):
                end_session(host, cluster)
                assert lost.wait(5)
                assert watched.next(5) == ()
                (seen,) = watched.next(5)
                assert (seen.id, seen.metadata, seen.token > before) == ("a", b"two", True)
                wait_until(lambda: me.token == seen.token, "its object knows", timeout_s=5)  # noqa: B023
                me.check()
                me.verify()
                before, lost = me.token, me.lost
            me.update(b"three")
            assert watched.next(5)[0].metadata == b"three"
        assert watched.next(5) == ()


@pytest.fixture
def returns(cluster: Primitives, monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """Hold back the commands with which group members rejoin.

    Calling an item of the returned list sends its command.
    """
    held: list[Any] = []
    caller = cluster._caller
    submit = caller.submit_in_background

    def hold(*how: Any) -> None:
        held.append(lambda: caller.post_if_open(lambda _: submit(*how), None))

    monkeypatch.setattr(caller, "submit_in_background", hold)
    return held


def test_a_group_member_that_has_left_does_not_rejoin(
    host: MachineHost, cluster: Primitives, returns: list[Any]
) -> None:
    with blocking(host) as other, other.group("g").watch() as watched:
        watched.next(5)
        gone, going = cluster.group("g").join(id="gone"), cluster.group("g").join(id="going")
        gone.leave()
        assert [len(watched.next(5)) for _ in range(3)] == [1, 2, 1]
        end_session(host, cluster)
        assert watched.next(5) == ()
        wait_until(lambda: returns, "the one that was there is about to join again", timeout_s=5)
        with pytest.raises(errors.NotHolder):
            going.leave()
        returns[0]()
        assert [[member.id for member in watched.next(5)] for _ in range(2)] == [["going"], []]
        assert len(returns) == 1


def test_a_member_whose_id_another_has_taken_stays_lost(
    host: MachineHost, cluster: Primitives, returns: list[Any], caplog: pytest.LogCaptureFixture
) -> None:
    with blocking(host) as other:
        me = cluster.group("g").join(id="a")
        heir = InThread(lambda: other.group("g").join(id="a"))
        wait_until(lambda: bool(other._caller.session._watches._by_number), "it waits", timeout_s=5)
        end_session(host, cluster)
        assert heir.value().token > me.token
        wait_until(lambda: returns, "it is about to join again", timeout_s=5)
        returns[0]()
        wait_until(lambda: "already has a member with the id 'a'" in caplog.text, "it is refused", timeout_s=5)
        with pytest.raises(errors.LockLost):
            me.check()


def test_close_opens_no_next_session_and_does_not_signal_a_loss(host: MachineHost) -> None:
    cluster = blocking(host).start()
    last = cluster.session
    cluster.close()
    assert not last.lost.is_set()
    with pytest.raises(errors.AlreadyClosed):
        cluster.kv.put("a", b"")


def test_threads_that_share_a_partitioner_rejoin_as_one_worker(host: MachineHost, cluster: Primitives) -> None:
    with cluster.partitioner("p", 4) as worker:
        first = [worker.next(5) for _ in range(4)]
        waiting = [InThread(worker.next) for _ in range(4)]
        wait_until(
            lambda: len(cluster._caller.session._outstanding) >= len(first) + len(waiting), "all wait", timeout_s=5
        )
        end_session(host, cluster)
        assert {thread.value().partition for thread in waiting} == {0, 1, 2, 3}
        wait_until(lambda: len(worker.info().workers) == 1, "it is one worker", timeout_s=5)


def test_a_partition_worker_retries_a_rejoin_that_found_no_leader(
    host: MachineHost, cluster: Primitives, monkeypatch: pytest.MonkeyPatch
) -> None:
    with cluster.partitioner("p", 1) as worker:
        first = worker.next(5)
        end_session(host, cluster)
        assert first.lost.wait(5)
        submit = cluster._caller.submit

        def cut_off(*arguments: Any) -> Any:
            monkeypatch.setattr(cluster._caller, "submit", submit)
            raise errors.NoLeader("no leader could be reached in time; nothing was applied", outcome="not-applied")

        monkeypatch.setattr(cluster._caller, "submit", cut_off)
        with pytest.raises(errors.NoLeader):
            worker.next(5)
        monkeypatch.setattr(cluster._caller, "submit", cut_off)
        assert worker.next().token > first.token


def test_a_waiter_does_not_retry_in_a_loop_if_the_session_is_lost_during_close(
    host: MachineHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    with blocking(host) as other, other.lock("x"):
        cluster = blocking(host).start()
        waits = InThread(cluster.lock("x").acquire)
        wait_until(lambda: bool(cluster._caller.session._outstanding), "it waits", timeout_s=5)
        begun: list[object] = []
        begin = cluster._caller._begin
        monkeypatch.setattr(cluster._caller, "_begin", lambda reply: (begun.append(reply), begin(reply)))
        lost = cluster.session.lost
        cluster._caller.bodies.begin()  # simulates a running block, for which close() has to wait
        closes = InThread(cluster.close)
        wait_until(lambda: cluster._caller.life.holds_ended.is_set, "it closes", timeout_s=5)
        end_session(host, cluster)
        assert lost.wait(5)
        with pytest.raises(errors.AlreadyClosed):
            waits.value()
        closes.value()
        assert len(begun) <= 2
