"""Tests the public APIs of rate limits, ``once``, groups and partitions on real state machines."""

from __future__ import annotations

import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from typing import Any

import pytest

import tauraft
from tauraft import errors
from tauraft.client.watch import Frame, RowChange, State
from tauraft.facade._blocking.primitives import Primitives
from tauraft.testing import MemoryCluster
from tauraft.types import NOBODY, GroupMember
from tauraft_plugins.fencing.fsm import HOLDERS, Fencing
from tauraft_plugins.rates.fsm import Rates
from tauraft_primitives.groups.handle import _Present
from tauraft_primitives.groups.messages import MemberRow
from tauraft_primitives.once.messages import Begin, Finish
from tests.async_tests import on_both_backends
from tests.facade.concurrency import InThread, all_of
from tests.facade.facades import awaited, blocking, end_session
from tests.polling import wait_until
from tests.server.service.machine_replica import MachineHost


@pytest.fixture
def host() -> MachineHost:
    return MachineHost([*HOLDERS, Fencing, Rates])


@pytest.fixture
def cluster(host: MachineHost) -> Iterator[Primitives]:
    with blocking(host) as cluster:
        yield cluster


@pytest.fixture
def other(host: MachineHost, cluster: Primitives) -> Iterator[Primitives]:
    with blocking(host) as other:
        yield other


# ---- rate limits ----


def test_a_rate_limit_is_shared_across_sessions(cluster: Primitives, other: Primitives) -> None:
    limit = cluster.rate_limit("r", 0.01, 2)
    assert limit.info().available == 2
    assert limit.try_acquire(2)
    assert not other.rate_limit("r", 0.01, 2).try_acquire()
    for patience in (0, 0.01):
        with pytest.raises(errors.WaitTimeout):
            limit.acquire(2, timeout=patience)
    assert limit.info().waiters == 0
    with pytest.raises(errors.Mismatch):
        other.rate_limit("r", 0.02, 2).try_acquire()
    waits = InThread(lambda: other.rate_limit("r", 0.01, 2).__enter__())
    wait_until(lambda: limit.info().waiters == 1, "it waits", timeout_s=5)
    limit.retune(1000, 1)
    waits.value()
    other.rate_limit("r", 0.01, 2).acquire()
    assert other.rate_limit("r", 0.01, 2).info().rate == 1000


# ---- once ----


def test_once_runs_the_function_once_and_all_callers_get_its_result(cluster: Primitives, other: Primitives) -> None:
    began, may_end = threading.Event(), threading.Event()
    calls: list[int] = []

    def work(turn: tauraft.Turn) -> str:
        calls.append(turn.token)
        turn.verify()
        began.set()
        assert may_end.wait(10)
        return "result"

    runs = InThread(lambda: cluster.once("x").run(work))
    assert began.wait(5)
    assert other.once("x").info().state == "running"
    with pytest.raises(errors.WaitTimeout):
        other.once("x").run(work, timeout=0)
    waits = InThread(lambda: other.once("x").run(work))
    wait_until(lambda: bool(cluster.once("x").info().waiters), "it waits", timeout_s=5)
    assert other.once("x").result() is None
    may_end.set()
    assert (runs.value(), waits.value()) == (b"result", b"result")
    assert cluster.once("x").run(work) == b"result"
    assert len(calls) == 1
    assert other.once("x").result() == b"result"
    assert other.once("x").forget() and not other.once("x").forget()
    assert other.once("x").run(lambda turn: None) == b""


def test_once_passes_to_the_next_caller_if_the_function_raises(cluster: Primitives, other: Primitives) -> None:
    began = threading.Event()

    def fails(turn: tauraft.Turn) -> None:
        began.set()
        wait_until(lambda: bool(cluster.once("x").info().waiters), "another waits", timeout_s=5)
        raise ZeroDivisionError

    runs = InThread(lambda: cluster.once("x").run(fails))
    assert began.wait(5)
    waits = InThread(lambda: other.once("x").run(lambda turn: b"of the next"))
    with pytest.raises(ZeroDivisionError):
        runs.value()
    assert waits.value() == b"of the next"


@pytest.mark.parametrize(
    ("result", "error"),
    [(5, TypeError), ("\ud800", errors.InvalidArgument), (bytes((1 << 20) + 1), errors.TooLarge)],
    ids=["int", "no UTF-8", "too large"],
)
def test_once_does_not_repeat_work_whose_result_is_invalid(
    cluster: Primitives, result: Any, error: type[Exception]
) -> None:
    once = cluster.once("x")
    with pytest.raises(error, match="counts as done"):
        once.run(lambda turn: result)
    with pytest.raises(errors.Refused, match=error.__name__) as refused:
        once.run(lambda turn: b"again")
    assert refused.value.code == "no-result"
    assert once.forget()
    assert once.run(lambda turn: b"again") == b"again"


def test_once_does_not_repeat_work_whose_result_exceeds_the_quota() -> None:
    with MemoryCluster() as cluster:
        cluster.set_quota(1 << 20)
        others = {name: cluster.submit(Begin(name)).token for name in "abcdefghijkl"}

        def use_up_the_reserve(turn: tauraft.Turn) -> bytes:
            with suppress(errors.QuotaExceeded):
                for name, token in others.items():
                    cluster.submit(Finish(name, token, bytes(1 << 20)))
            return bytes(1 << 20)

        with pytest.raises(errors.QuotaExceeded, match="counts as done"):
            cluster.once("x").run(use_up_the_reserve)
        assert cluster.once("x").info().state == "done"


def test_once_leaves_work_undone_if_its_result_is_lazy(cluster: Primitives) -> None:
    work: Any = lambda turn: map(print, ["never"])  # noqa: E731 - the annotation permits the wrong type
    with pytest.raises(TypeError):
        cluster.once("x").run(work)
    assert cluster.once("x").info().state == "idle"


@on_both_backends
async def test_once_cancels_a_function_whose_session_is_lost_and_runs_the_next(
    host: MachineHost, sleep: Callable[[float], Awaitable[None]]
) -> None:
    async with awaited(host) as other:
        doomed = await awaited(host).start()

        async def work(turn: tauraft.AsyncTurn) -> None:
            end_session(host, doomed)
            await sleep(60)

        async def again(turn: tauraft.AsyncTurn) -> str:
            return "again"

        with pytest.raises(errors.LockLost):
            await doomed.once("x").run(work)
        assert await other.once("x").run(again) == b"again"
        await doomed.close()


# ---- groups ----


def test_group_members_are_listed_and_watched_across_sessions(
    host: MachineHost, cluster: Primitives, other: Primitives
) -> None:
    group = cluster.group("g")
    with other.group("g").watch() as watched:
        assert watched.next(5) == ()
        with group.join(b"one", id="a") as me:
            assert (me.id, me.name, me.metadata) == ("a", "g", b"one")
            (seen,) = watched.next(5)
            assert (seen.id, seen.metadata, seen.token) == ("a", b"one", me.token)
            me.update("two")
            assert watched.next(5)[0].metadata == b"two"
            for patience in (0, 0.02):
                with pytest.raises(errors.MemberExists):
                    other.group("g").join(id="a", timeout=patience)
            doomed = blocking(host).start()
            doomed.group("g").join()
            second = doomed.group("g").join(b"b")
            assert [len(watched.next(5)) for _ in range(2)] == [2, 3]
            assert len(group.members()) == 3
            me.verify()
            lost = second.lost
            end_session(host, doomed)
            assert [member.id for member in watched.next(5)] == ["a"], "both at once"
            assert lost.wait(5)
            assert [len(watched.next(5)) for _ in range(2)] == [2, 3]
            doomed.close()
            assert [member.id for member in watched.next(5)] == ["a"], "and not again after the end"
            with pytest.raises(errors.LockLost):
                second.check()
            with pytest.raises(errors.NotHolder):
                second.update(b"")
        assert watched.next(5) == ()
    member = group.join()
    member.leave()
    for again in (member.leave, lambda: member.update(b"")):
        with pytest.raises(errors.NotHolder):
            again()
    assert group.members() == ()


def test_a_group_watch_rebuilds_only_the_member_that_changed(monkeypatch: pytest.MonkeyPatch) -> None:
    made: list[str] = []
    member = MemberRow.member

    def counted(self: MemberRow, id_: str) -> GroupMember:
        made.append(id_)
        return member(self, id_)

    monkeypatch.setattr(MemberRow, "member", counted)
    present = _Present()
    rows = {("g", f"{number * 7 % 1000:04}"): MemberRow(number, NOBODY, b"", 0, 0) for number in range(1, 1000)}
    first = dict(list(rows.items())[:500])
    (seen,) = present.told(State(1, 0, tuple(sorted(first.items()))))
    for key, row in list(rows.items())[500:]:
        (seen,) = present.told(Frame(1, None, 0, (RowChange(key, None, row),)))
    assert [one.id for one in seen] == sorted(id_ for _, id_ in rows)
    assert len(made) == len(rows)
    changed = replace(rows["g", "0007"], metadata=b"new")
    (seen,) = present.told(
        Frame(
            2,
            None,
            0,
            (RowChange(("g", "0007"), rows["g", "0007"], changed), RowChange(("g", "0001"), rows["g", "0001"], None)),
        )
    )
    assert [one.id for one in seen] == sorted(id_ for _, id_ in rows if id_ != "0001")
    assert [one.id for one in seen if one.metadata] == ["0007"]
    assert len(made) == len(rows) + 1


def test_joining_a_group_with_a_taken_id_waits_until_that_member_leaves(cluster: Primitives, other: Primitives) -> None:
    first = cluster.group("g").join(id="a")
    second = InThread(lambda: other.group("g").join(b"next", id="a"))
    wait_until(lambda: bool(other._caller.session._watches._by_number), "it waits", timeout_s=5)
    cluster.group("g").join(id="b").leave()
    first.leave()
    assert second.value().token > first.token
    assert [member.metadata for member in cluster.group("g").members()] == [b"next"]


# ---- partitions ----


def test_a_partition_is_handed_over_only_after_its_holder_releases_it(cluster: Primitives, other: Primitives) -> None:
    with cluster.partitioner("p", 2) as mine:
        held = [mine.next(5), mine.next(5)]
        assert sorted(partition.partition for partition in held) == [0, 1]
        for partition in held:
            partition.check()
            partition.verify()
        with pytest.raises(errors.WaitTimeout):
            mine.next(timeout=0)
        with other.partitioner("p", 2) as theirs:
            wait_until(lambda: any(partition.lost.is_set() for partition in held), "one is called for", timeout_s=5)
            (called,) = (partition for partition in held if partition.lost.is_set())
            (kept,) = (partition for partition in held if not partition.lost.is_set())
            with pytest.raises(errors.WaitTimeout):
                theirs.next(timeout=0.05)
            with pytest.raises(errors.LockLost):
                called.check()
            with called:
                called.check()  # raises, and the block treats that as a normal exit
            moved = theirs.next(5)
            assert (moved.partition, moved.token > called.token) == (called.partition, True)
            kept.check()
            assert [part.holder is not None for part in mine.info().partitions] == [True, True]
            with pytest.raises(errors.NotHolder):
                called.release()
        again = mine.next(5)
        assert again.partition == moved.partition and again.token > moved.token
        with pytest.raises(errors.LockLost):
            moved.check()
        with again:
            pass
        assert mine.next(5).token > again.token, "given back it is this worker's again"
    assert other.partitioner("p", 3).info().workers == ()
    with pytest.raises(errors.InvalidArgument):
        mine.next()
    with cluster.partitioner("p", 3), pytest.raises(errors.Mismatch):
        other.partitioner("p", 2).__enter__()


def test_a_lost_workers_partitions_go_to_the_others(host: MachineHost, cluster: Primitives) -> None:
    doomed = blocking(host).start()
    theirs = doomed.partitioner("p", 2)
    theirs.__enter__()
    held = [theirs.next(5), theirs.next(5)]
    session = doomed.session
    with cluster.partitioner("p", 2) as mine:
        with pytest.raises(errors.LockLost), held[0]:
            end_session(host, doomed)
            assert held[0].lost.wait(5)
            wait_until(lambda: len(mine.info().workers) == 1, "its session is over", timeout_s=5)
            assert session.lost.wait(5)
        assert sorted([mine.next(5).partition, mine.next(5).partition]) == [0, 1]
    doomed.close()


@on_both_backends
async def test_rebalancing_cancels_a_partitions_block_before_its_next_holder_starts(
    host: MachineHost, sleep: Callable[[float], Awaitable[None]]
) -> None:
    working: set[int] = set()
    done: list[str] = []

    async with awaited(host) as cluster, awaited(host) as other:

        async def work(of: str, partition: tauraft.AsyncPartition) -> None:
            async with partition:
                assert partition.partition not in working, "two at once"
                working.add(partition.partition)
                try:
                    while len(done) < 2:
                        await sleep(0.002)
                finally:
                    working.discard(partition.partition)

        async def worker(of: Any, name: str, wanted: int) -> None:
            async with of.partitioner("p", 4) as mine:
                held = [await mine.next(5) for _ in range(wanted)]
                if name == "second":
                    done.append("second has its share")

                async def until_all_work() -> None:
                    while not done:
                        await sleep(0.002)
                    done.append("the first has seen it")

                await all_of(*[lambda p=p: work(name, p) for p in held], until_all_work)  # type: ignore[misc]

        async def second() -> None:
            while len(working) < 4:
                await sleep(0.002)
            await worker(other, "second", 2)

        await all_of(lambda: worker(cluster, "first", 4), second)
        assert not working


# ---- misuse ----


@pytest.mark.parametrize(
    ("use", "error"),
    [
        (lambda c: c.rate_limit("", 1, 1), errors.InvalidArgument),
        (lambda c: c.rate_limit("r", 0, 1), errors.InvalidArgument),
        (lambda c: c.rate_limit("r", "1", 1), TypeError),
        (lambda c: c.rate_limit("r", 1, 1.5), TypeError),
        (lambda c: c.rate_limit("r", 1, 2).acquire(3), errors.InvalidArgument),
        (lambda c: c.rate_limit("r", 1, 2).try_acquire(0), errors.InvalidArgument),
        (lambda c: c.rate_limit("r", 1, 2).retune(1, 0), errors.InvalidArgument),
        (lambda c: c.once(""), errors.InvalidArgument),
        (lambda c: c.once("x").run("work"), TypeError),
        (lambda c: c.once("x").run(lambda turn: None, timeout=-1), errors.InvalidTimeout),
        (lambda c: c.group(5), TypeError),
        (lambda c: c.group("g").join(5), TypeError),
        (lambda c: c.group("g").join(b"x" * (1 << 17)), errors.TooLarge),
        (lambda c: c.group("g").join(id=""), errors.InvalidArgument),
        (lambda c: c.partitioner("p", 0), errors.InvalidArgument),
        (lambda c: c.partitioner("p", "4"), TypeError),
        (lambda c: c.partitioner("p", 4).next(), errors.InvalidArgument),
    ],
)
def test_wrong_use_is_refused_before_anything_is_sent(
    cluster: Primitives, host: MachineHost, use: Callable[[Primitives], Any], error: type[Exception]
) -> None:
    assert host.replica is not None
    applied = host.replica.applied_index
    with pytest.raises(error):
        use(cluster)
    assert host.replica.applied_index == applied
