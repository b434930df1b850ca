"""Tests graceful shutdown: a closing process accepts no new work, and finishes and reports the work it has begun.

No other process then has to repeat that work.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from tauraft import errors
from tauraft.engine.engine import close_without_loop
from tauraft.facade._blocking.primitives import Primitives
from tauraft.holds.blocking import HoldBlock
from tauraft_plugins.cron.fsm import Cron
from tauraft_plugins.elections.fsm import Elections
from tauraft_plugins.locks.fsm import Locks
from tauraft_plugins.partitions.fsm import Partitions
from tauraft_plugins.queues.fsm import Queues
from tests.facade.facades import awaited, blocking
from tests.polling import wait_until
from tests.server.service.machine_replica import MachineHost


@pytest.fixture
def host() -> MachineHost:
    return MachineHost([Cron, Elections, Partitions, Locks, Queues])


class Body:
    """A work function that blocks until ``may_end`` is set, and then records whether its hold was lost."""

    def __init__(self) -> None:
        self.began, self.may_end = threading.Event(), threading.Event()
        self.ended: list[bool] = []

    def __call__(self, held: Any) -> str:
        self.began.set()
        self.may_end.wait(10)
        self.ended.append(held.lost.is_set())
        return "result"


def claim(cluster: Any, body: Body) -> object:
    with cluster.queue("q").claim() as claimed:
        return body(claimed)


def claim_without_a_block(cluster: Any, body: Body) -> object:
    claimed = cluster.queue("q").claim()
    found = body(claimed)
    claimed.ack()
    return found


def lead(cluster: Any, body: Body) -> object:
    return cluster.election("e").run(body)


def work_on_a_partition(cluster: Any, body: Body) -> object:
    with cluster.partitioner("g", 1) as mine, mine.next() as partition:
        return body(partition)


def lock(cluster: Any, body: Body) -> object:
    with cluster.lock("l") as hold:
        return body(hold)


WORK = [claim, claim_without_a_block, lead, work_on_a_partition, lock]


def in_thread(call: Callable[[], object]) -> tuple[threading.Thread, list[object]]:
    results: list[object] = []

    def run() -> None:
        try:
            results.append(call())
        except Exception as error:
            results.append(error)

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    return thread, results


@pytest.fixture
def stays(host: MachineHost) -> Iterator[Primitives]:
    with blocking(host) as cluster:
        cluster.queue("q").put(b"item")
        yield cluster


@pytest.mark.parametrize("work", WORK)
@pytest.mark.parametrize("at_exit", [False, True])
def test_close_waits_for_work_on_other_threads_before_ending_the_session(
    stays: Primitives, host: MachineHost, work: Callable[[Any, Body], object], at_exit: bool
) -> None:
    cluster, body = blocking(host).start(), Body()
    working, results = in_thread(lambda: work(cluster, body))
    assert body.began.wait(5)
    closing, _ = in_thread((lambda: close_without_loop([cluster._caller])) if at_exit else cluster.close)
    wait_until(lambda: cluster._caller._takes_no_work, "it takes no more", timeout_s=5)
    with pytest.raises(errors.AlreadyClosed):
        cluster.queue("other").claim(timeout=0)
    assert closing.is_alive()
    body.may_end.set()
    for thread in (working, closing):
        thread.join(5)
    assert (results, body.ended) == (["result"], [False])
    if work in (claim, claim_without_a_block):
        assert stays.queue("q").stats().ready == 0, "nobody gets it again"


def test_close_waits_for_a_finished_block_to_release_its_hold(
    stays: Primitives, host: MachineHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    leave = HoldBlock._leave

    def slowly(*arguments: Any) -> None:
        time.sleep(0.3)
        leave(*arguments)

    monkeypatch.setattr(HoldBlock, "_leave", slowly)
    cluster, body = blocking(host).start(), Body()
    working, results = in_thread(lambda: lead(cluster, body))
    assert body.began.wait(5)
    closing, _ = in_thread(cluster.close)
    wait_until(lambda: cluster._caller._takes_no_work, "it takes no more", timeout_s=5)
    body.may_end.set()
    for thread in (working, closing):
        thread.join(5)
    assert results == ["result"]


def test_close_fails_a_waiting_claim_while_another_thread_finishes_its_work(
    stays: Primitives, host: MachineHost
) -> None:
    cluster, body = blocking(host).start(), Body()
    working, _ = in_thread(lambda: claim(cluster, body))
    assert body.began.wait(5)
    waiting, results = in_thread(lambda: cluster.queue("q").claim(timeout=None))
    wait_until(lambda: bool(cluster._caller._takers), "it waits", timeout_s=5)
    closing, _ = in_thread(cluster.close)
    waiting.join(5)
    assert [type(result) for result in results] == [errors.AlreadyClosed]
    stays.queue("q").put(b"next")
    body.may_end.set()
    for thread in (working, closing):
        thread.join(5)
    assert stays.queue("q").claim(timeout=0).body == b"next"


def test_a_claim_that_outlasts_the_close_timeout_is_lost_and_redelivered(stays: Primitives, host: MachineHost) -> None:
    cluster, body = blocking(host).start(), Body()
    working, results = in_thread(lambda: claim(cluster, body))
    assert body.began.wait(5)
    cluster.close(timeout=0.01)
    body.may_end.set()
    working.join(5)
    assert body.ended == [True]
    assert isinstance(results[0], errors.TauraftError)
    assert stays.queue("q").claim(timeout=0).attempts == 2


def test_close_inside_a_lock_block_does_not_wait_for_that_block(host: MachineHost) -> None:
    cluster = blocking(host).start()

    def close_inside() -> None:
        with cluster.lock("l"):
            cluster.close(timeout=30)

    closing, results = in_thread(close_inside)
    closing.join(10)
    assert [type(result) for result in results] == [errors.LockLost]


@pytest.mark.backend("asyncio")
async def test_async_close_waits_for_the_work_of_another_task(host: MachineHost) -> None:
    cluster = await awaited(host).start()
    began, may_end, ended = asyncio.Event(), asyncio.Event(), []

    async def main(term: Any) -> str:
        began.set()
        await may_end.wait()
        ended.append(term.lost.is_set())
        return "result"

    leading = asyncio.create_task(cluster.election("e").run(main))
    await began.wait()
    closing = asyncio.create_task(cluster.close())
    while not cluster._caller._takes_no_work:
        await asyncio.sleep(0.001)
    may_end.set()
    assert await leading == "result"
    await closing
    assert ended == [False]
