"""Tests the "still waiting" log messages.

However many callers wait, a process sends one queue position query at a time, and logs one message for it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Any

import pytest

from tauraft.server.state_machine.runner import Runner
from tauraft.testing import AsyncMemoryCluster
from tests.polling import wait_until

WAITERS = 200
THINGS: dict[str, Callable[[AsyncMemoryCluster], Any]] = {
    "lock": lambda cluster: cluster.lock("x").acquire(),
    "locks": lambda cluster: cluster.lock_all(["x", "y"]).acquire(),
    "semaphore": lambda cluster: cluster.semaphore("x", 1).acquire(),
    "write lock": lambda cluster: cluster.rwlock("x").write.acquire(),
    "election": lambda cluster: cluster.election("x").campaign(),
}


@pytest.fixture
def asked(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Return a list that records each queue position query that the replica answers."""
    found: list[str] = []
    answer = Runner.answer

    def counted(self: Runner, query: Any, now_ns: int = 0, **options: Any) -> Any:
        if type(query).__name__.endswith("Standing"):
            found.append(type(query).__name__)
        return answer(self, query, now_ns, **options)

    monkeypatch.setattr(Runner, "answer", counted)
    return found


async def wait_all(
    cluster: AsyncMemoryCluster, *things: Callable[[AsyncMemoryCluster], Any]
) -> list[asyncio.Task[Any]]:
    tasks = [asyncio.ensure_future(thing(cluster)) for thing in things]
    await cluster.kv.put("sent", b"")  # when this returns, the tasks' earlier commands have been sent too
    return tasks


async def end(tasks: list[asyncio.Task[Any]]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


@pytest.mark.slow
@pytest.mark.parametrize("kind", THINGS)
def test_callers_that_wait_for_the_same_resource_share_one_reminder(
    kind: str, asked: list[str], caplog: pytest.LogCaptureFixture
) -> None:
    async def story() -> None:
        async with AsyncMemoryCluster() as cluster:
            await THINGS[kind](cluster)
            tasks = await wait_all(cluster, *[THINGS[kind]] * WAITERS)
            cluster.advance(4)
            assert not asked
            cluster.advance(8)
            wait_until(lambda: bool(caplog.records), "it is in the log", timeout_s=5)
            await end(tasks)

    with caplog.at_level(logging.INFO, "tauraft.locks"):
        asyncio.run(story())
    ((_, severity, line),) = caplog.record_tuples
    assert severity == (logging.INFO if kind == "election" else logging.WARNING), "a standby candidate is healthy"
    assert "still waiting for" in line
    assert line.endswith(f"; {WAITERS - 1} more callers of this process wait")
    assert len(asked) == 1


@pytest.mark.slow
def test_reminders_for_many_different_locks_are_rate_limited(
    asked: list[str], caplog: pytest.LogCaptureFixture
) -> None:
    async def story() -> None:
        async with AsyncMemoryCluster() as cluster:
            names = [f"lock/{number}" for number in range(WAITERS)]
            for name in names:
                await cluster.lock(name).acquire()
            tasks = await wait_all(
                cluster, *[lambda cluster, name=name: cluster.lock(name).acquire() for name in names]
            )
            for _ in range(60):
                cluster.advance(1)
            await end(tasks)

    asyncio.run(story())
    assert 3 <= len(asked) <= 8, "at 5, 6, 8, 12 s and so on"


def test_a_reminder_passes_to_the_next_caller_when_the_first_stops_waiting(
    asked: list[str], caplog: pytest.LogCaptureFixture
) -> None:
    async def story() -> None:
        async with AsyncMemoryCluster() as cluster:
            await cluster.lock("a").acquire()
            held = await cluster.lock("b").acquire()
            tasks = await wait_all(
                cluster, *[lambda cluster, name=name: cluster.lock(name).acquire() for name in "abb"]
            )
            cluster.advance(5.5)  # the reminder for "a" is due
            # Each message is logged by its own thread.
            wait_until(lambda: len(caplog.records) == 1, "the first is in the log", timeout_s=5)
            await held.release()
            cluster.advance(1)
            wait_until(lambda: len(caplog.records) == 2, "both are in the log", timeout_s=5)
            await end(tasks)

    asyncio.run(story())
    assert "'b'" in caplog.records[1].getMessage()
    assert len(asked) == 2
