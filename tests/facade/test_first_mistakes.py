"""Tests that typical beginners' mistakes raise an error that says what to do, before anything is sent."""

from __future__ import annotations

import asyncio
import tracemalloc
from typing import Any

import pytest

import tauraft
from tauraft.commands import Put
from tauraft.fsm import FSM, Context, answers, applies
from tauraft.hookspecs.plugin_finder import find_plugins
from tauraft.testing import AsyncMemoryCluster, MemoryCluster


@pytest.mark.backend("asyncio")
async def test_plain_with_on_an_async_object_raises_a_helpful_type_error() -> None:
    cluster: Any
    async with AsyncMemoryCluster() as cluster:
        for entered in (tauraft.AsyncCluster("/raft/x"), cluster.lock("l"), cluster.kv.watch("k")):
            with pytest.raises(TypeError, match="needs `async with`"), entered:
                pass


def test_async_with_on_a_blocking_object_raises_a_helpful_type_error() -> None:
    async def enter(blocking: Any) -> None:
        async with blocking:
            pass

    with MemoryCluster() as cluster:
        for entered in (tauraft.Cluster("/raft/x"), cluster.lock("l"), cluster.kv.watch("k")):
            with pytest.raises(TypeError, match="needs a plain `with`"):
                asyncio.run(enter(entered))
        assert not cluster.lock("l").locked()


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("demo", "/raft/demo"),
        ("raft/demo", "/raft/demo"),
        ("/Raft/demo/", "/raft/demo"),
        ("/raft/my app", "/raft/my-app"),
        ("\\raft\\demo", "/raft/demo"),
        ("/raft/", "/raft/my-app"),
        ("/raft/../..", "/raft/my-app"),
    ],
)
def test_an_invalid_namespace_error_suggests_a_valid_name(typed: str, meant: str) -> None:
    with pytest.raises(tauraft.InvalidNamespace, match=f"use a name like {meant}$"):
        tauraft.Cluster(typed)
    assert tauraft.Cluster(meant).namespace == meant


@pytest.mark.slow
def test_too_large_errors_for_items_and_jobs_state_the_limit() -> None:
    too_many = pytest.raises(
        tauraft.TooLarge, match=r"10,001 .* one transaction takes at most 10,000; nothing was sent"
    )
    with MemoryCluster() as cluster, too_many:
        cluster.queue("mail").put_many([b"x"] * 10_001)
    made = tauraft.Cluster("/raft/x")
    for number in range(1_000):
        made.cron(None, name=f"job/{number}")(print)
    with pytest.raises(tauraft.TooLarge, match=r"cannot add job .one more.* 1,000 jobs at most"):
        made.cron("@daily", name="one more")(print)


class Tally(FSM, name="mistakes.tally"):
    @applies
    def add(self, context: Context, name: str) -> None:
        pass

    @answers
    def total(self, name: str) -> int:
        return 0


class ReturnsInstance:
    @tauraft.hookimpl
    def tauraft_fsms(self) -> list[Any]:
        return [Tally()]


@pytest.mark.parametrize("kind", [Tally, ReturnsInstance])
def test_an_instance_of_a_state_machine_is_told_to_pass_its_class(kind: type) -> None:
    with pytest.raises(tauraft.InvalidOption, match=r"pass the class: Tally, not Tally\(\)"):
        find_plugins([kind()])


def test_arguments_beside_a_message_raise_an_error_that_shows_the_right_call() -> None:
    cluster: Any = tauraft.Cluster("/raft/x")
    with pytest.raises(TypeError, match=r"submit\(Tally\.add\(\.\.\.\)"):
        cluster.submit(Tally.add, "a")
    with pytest.raises(TypeError, match=r"query\(Tally\.total\(\.\.\.\), timeout="):
        cluster.query(Tally.total("a"), 5)


def test_a_name_for_barrier_raises_an_error_that_lists_the_named_barriers() -> None:
    cluster: Any = tauraft.Cluster("/raft/x")
    with pytest.raises(TypeError, match=r"cyclic_barrier\(name, parties\)"):
        cluster.barrier("start")


def test_an_oversized_batch_is_refused_before_it_is_copied() -> None:
    body = bytes(1 << 20)
    puts = [Put("k", body)] * 100
    with MemoryCluster() as cluster:
        sends = (
            lambda: cluster.queue("q").put_many([body] * 100),
            lambda: cluster.transaction(*puts),
            lambda: cluster.kv.transaction(otherwise=puts),
        )
        for send in sends:
            tracemalloc.start()
            try:
                with pytest.raises(tauraft.TooLarge, match="Split them into smaller batches"):
                    send()
                assert tracemalloc.get_traced_memory()[1] < 20 * len(body)
            finally:
                tracemalloc.stop()


def test_a_huge_argument_is_refused_with_a_short_message() -> None:
    huge = 10**5_000
    with MemoryCluster() as cluster:
        mistakes = (
            lambda: cluster.counter("c").add(huge),
            lambda: cluster.kv.put("k", b"", ttl=huge),
            lambda: cluster.kv.watch("k", since_revision=huge),
            lambda: cluster.rate_limit("r", huge, 1).acquire(),
            lambda: cluster.cron("* * * * *", name="job", timezone="x" * 1_000_000)(print),
            lambda: tauraft.Cluster("/raft/x", expect=huge),
            lambda: tauraft.Cluster("/raft/x", session_ttl=huge),
        )
        for mistake in mistakes:
            with pytest.raises(tauraft.InvalidArgument) as raised:
                mistake()
            assert len(str(raised.value)) < 300
