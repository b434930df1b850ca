"""A peer that opens thousands of streams does not delay a peer that opens one."""

from __future__ import annotations

import trio
import trio.testing

from tauraft.transport.libp2p.muxer import TASKS_AT_ONCE, StreamScheduler


async def test_turns_alternates_between_connections_and_runs_few_tasks_per_pass() -> None:
    scheduler, run = StreamScheduler(), list[str]()
    for _ in range(10 * TASKS_AT_ONCE):
        scheduler.add("flood", lambda: run.append("flood"))
    scheduler.add("other", lambda: run.append("other"))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(scheduler.run)
        for _ in range(3):
            await trio.lowlevel.checkpoint()
        assert 0 < len(run) <= 3 * TASKS_AT_ONCE and run[1] == "other"
        await trio.testing.wait_all_tasks_blocked()
        assert len(run) == 10 * TASKS_AT_ONCE + 1
        scheduler.add("later", lambda: run.append("later"))
        await trio.testing.wait_all_tasks_blocked()
        assert run[-1] == "later"
        nursery.cancel_scope.cancel()
