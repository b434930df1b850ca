"""Tests ``SimulatedCluster``, which gives a user's test three replicas and lets it inject faults."""

from __future__ import annotations

import time

import pytest
import trio

from tauraft import errors
from tauraft.testing import SimulatedCluster
from tauraft.testing.stepped_engine import SteppedEngine


def test_a_write_survives_the_kill_of_its_leader() -> None:
    with SimulatedCluster() as cluster:
        client = cluster.client()
        client.kv.put("k", b"v")
        first = cluster.leader
        assert first is not None
        cluster.kill(first)
        entry = client.kv.get("k")
        assert entry is not None
        assert entry.value == b"v"
        assert cluster.leader not in (first, None)
        cluster.restart(first)
        cluster.advance(5)
        assert cluster.client(first).kv.get("k") is not None


@pytest.mark.slow
def test_a_client_in_a_minority_partition_cannot_write_and_loses_its_lock() -> None:
    with SimulatedCluster(seed=3) as cluster:
        leader = cluster.leader
        assert leader is not None
        holder = cluster.client(leader)
        hold = holder.lock("l").acquire()
        cluster.partition({leader})
        with pytest.raises(errors.Unavailable):
            holder.kv.put("k", b"lost", timeout=5)
        cluster.advance(20)
        with pytest.raises(errors.LockLost):
            hold.check()
        other = cluster.client((leader + 1) % 3)
        assert other.lock("l").acquire(timeout=30).token > hold.token
        cluster.heal()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_a_client_switches_away_from_a_partitioned_replica_and_keeps_its_lock(seed: int) -> None:
    """The client must switch replicas before its session expires, so that it keeps its locks."""
    with SimulatedCluster(seed=seed) as cluster:
        client = cluster.client()
        hold = client.lock("l").acquire()
        leader = cluster.leader  # the client is connected to this replica
        assert leader is not None
        cluster.partition({leader})
        client.kv.put("k", b"v", timeout=20)
        cluster.advance(30)
        hold.check()
        hold.verify()


def test_writes_fail_without_a_quorum_and_data_is_readable_when_it_returns() -> None:
    with SimulatedCluster(seed=1) as cluster:
        client = cluster.client()
        client.kv.put("a", b"1")
        cluster.kill(0)
        cluster.kill(1)
        with pytest.raises(errors.Unavailable):
            client.kv.put("b", b"2", timeout=5)
        cluster.restart(0)
        assert client.kv.get("a", timeout=60) is not None


@pytest.mark.dependency_internals
def test_the_same_seed_gives_the_same_run() -> None:
    def story() -> tuple[int | None, int, int | None]:
        with SimulatedCluster(seed=9) as cluster:
            client = cluster.client()
            first = cluster.leader
            assert first is not None
            cluster.kill(first)
            return first, client.kv.put("k", b"v"), cluster.leader

    assert story() == story()


def times_of_a_story() -> list[float]:
    with SimulatedCluster() as cluster:
        client, times = cluster.client(), []
        for _ in range(15):
            with client.lock("l"):
                client.kv.put("k", b"v")
            times.append(client.now())
        return times


def test_a_run_is_the_same_if_the_caller_is_faster_than_the_engine(monkeypatch: pytest.MonkeyPatch) -> None:
    usual, wake_callers = times_of_a_story(), SteppedEngine._call_all
    monkeypatch.setattr(SteppedEngine, "_call_all", lambda engine: (wake_callers(engine), time.sleep(0.002)))
    assert times_of_a_story() == usual


def test_the_next_call_does_not_race_with_the_release_of_a_lock(monkeypatch: pytest.MonkeyPatch) -> None:
    wake_callers, idle_moments = SteppedEngine._call_all, []
    monkeypatch.setattr(SteppedEngine, "_call_all", lambda engine: (idle_moments.append(1), wake_callers(engine)))
    with SimulatedCluster() as cluster:
        client = cluster.client()
        with client.lock("l"):
            before, now = len(idle_moments), client.now()
        assert len(idle_moments) > before and client.now() == now


@pytest.mark.dependency_internals
def test_tasks_run_in_the_same_order_beside_another_loop_of_trio() -> None:
    def order_of_tasks(beside) -> list[int]:
        order = []

        async def note(number: int) -> None:
            order.append(number)

        async def start_all() -> None:
            async with trio.open_nursery() as nursery:
                for number in range(10):
                    nursery.start_soon(note, number)

        with SimulatedCluster(replicas=1) as cluster:
            beside()
            cluster._do(start_all)
        return order

    assert order_of_tasks(lambda: trio.run(trio.sleep, 0)) == order_of_tasks(lambda: None)


def test_an_invalid_replica_number_or_count_is_refused() -> None:
    with SimulatedCluster(replicas=1) as cluster:
        with pytest.raises(errors.InvalidArgument):
            cluster.kill(1)
        with pytest.raises(TypeError):
            cluster.kill("0")  # type: ignore[arg-type]
    with pytest.raises(errors.InvalidArgument):
        SimulatedCluster(replicas=0)


def test_time_passes_while_the_test_waits_for_a_watch() -> None:
    with SimulatedCluster() as cluster:
        client = cluster.client()
        with client.kv.watch("k") as watch:
            client.kv.put("k", b"v", ttl=5)
            watch.next()
            with pytest.raises(errors.WaitTimeout):
                watch.next(timeout=3)
            assert client.kv.get("k") is not None
            watch.next(timeout=3600)
            assert client.kv.get("k") is None


def test_time_passes_while_the_test_waits_for_a_signal() -> None:
    with SimulatedCluster() as cluster:
        hold = cluster.client(0).lock("l").acquire()
        assert not hold.lost.wait(2)
        cluster.partition({0})
        assert hold.lost.wait(3600)
        cluster.heal()


def test_a_timeout_expires_even_if_it_is_longer_than_the_limit_for_other_calls(monkeypatch: pytest.MonkeyPatch) -> None:
    with SimulatedCluster(replicas=1) as cluster:
        holder, waiter = cluster.client(), cluster.client()
        monkeypatch.setattr("tauraft.testing.stepped_engine.LONGEST_CALL_S", 2.0)
        with holder.lock("l"), pytest.raises(errors.WaitTimeout):
            waiter.lock("l").acquire(timeout=5)
