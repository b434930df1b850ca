"""Nests each pair of kinds of hold, loses one of the two, and checks what becomes of the other (SAFETY 81).

One coroutine plays the scene for both APIs. With the blocking API, it never suspends.
"""

from __future__ import annotations

from contextlib import AsyncExitStack, nullcontext, suppress
from inspect import isawaitable
from itertools import product

import anyio
import pytest

from tauraft import errors
from tauraft.commands import CheckHold
from tauraft_plugins.fencing.fsm import HOLDERS, Fencing
from tests.facade.facades import awaited, blocking
from tests.server.service.machine_replica import MachineHost

pytestmark = pytest.mark.slow

CANCELLING = ("lock", "permit", "write lock", "leadership", "partition", "turn")
KINDS = (*CANCELLING, "lease", "claim", "membership")
ERRORS = dict.fromkeys(KINDS, "LockLost") | {"leadership": "LeadershipLost", "claim": "StaleClaim"}


def expected(lost, other, lost_is, is_async):
    refusal = "ok" if lost == "membership" else ERRORS[lost]
    is_cancelled = is_async and lost in CANCELLING and lost_is == "outer"
    row = {
        "write": refusal,
        "status": "ok",
        "other's upkeep": "ok",
        "other's check": "ok",
        # The cluster still has these two, so it accepts their release.
        "lost block": "ok" if lost in ("claim", "partition") else ERRORS[lost],
        "other block": "cancelled" if is_cancelled else "ok",
        "other's token afterwards": "NotHolder",
        "keys": ["task"] if is_async and lost == "lease" else [],
    }
    if is_async:
        row["task's write"] = "ok" if lost == "lease" else refusal
    if refusal == "ok":
        row["keys"] = ["own", "task"] if is_async else ["own"]
    if lost_is == "inner":
        row["write after the inner block"] = "ok"
    if other == "claim":
        row["other's item"] = "returned" if lost == "claim" or is_cancelled else "acknowledged"
    return row


async def value(result):
    return await result if isawaitable(result) else result


def run_without_loop(coroutine):
    with pytest.raises(StopIteration) as stop:
        coroutine.send(None)
    return stop.value.value


class Scene:
    def __init__(self, cluster, lost, other, lost_is, is_async):
        self.cluster, self.lost_is, self.is_async = cluster, lost_is, is_async
        self.prefix = f"{lost}/{other}/{lost_is}/"
        self.kinds, self.holds, self.seen = {"lost": lost, "other": other}, {}, {}

    async def play(self):
        cluster = self.cluster
        outer, inner = ("lost", "other") if self.lost_is == "outer" else ("other", "lost")

        async def outer_body():
            await self.note(f"{inner} block", self.run_block, inner, self.inner_body)
            if inner == "lost":
                await self.note("write after the inner block", cluster.kv.put, "after", b"")

        await self.note(f"{outer} block", self.run_block, outer, outer_body)
        await self.note("other's token afterwards", cluster.submit, CheckHold(self.holds["other"].token))
        self.seen["keys"] = [key for key in ("own", "task") if await value(cluster.kv.get(self.prefix + key))]
        if self.kinds["other"] == "claim":
            is_left = await value(cluster.queue(self.prefix + "other").len())
            self.seen["other's item"] = "returned" if is_left else "acknowledged"
        return self.seen

    async def note(self, what, call, *arguments):
        self.seen[what] = "cancelled"
        try:
            await value(call(*arguments))
            self.seen[what] = "ok"
        except errors.TauraftError as error:
            self.seen[what] = type(error).__name__

    async def run_block(self, role, body):
        cluster, name, kind = self.cluster, self.prefix + role, self.kinds[role]

        async def work(hold):
            self.holds[role] = hold
            await body()

        if kind == "turn":
            await value(cluster.once(name).run(work if self.is_async else lambda turn: run_without_loop(work(turn))))
            return
        async with AsyncExitStack() as stack:
            enter = stack.enter_async_context if self.is_async else stack.enter_context
            match kind:
                case "lock":
                    block = cluster.lock(name)
                case "permit":
                    block = cluster.semaphore(name, 1)
                case "write lock":
                    block = cluster.rwlock(name).write
                case "leadership":
                    block = cluster.leadership(name)
                case "partition":
                    block = await value((await value(enter(cluster.partitioner(name, 1)))).next())
                case "lease":
                    block = await value(cluster.lease(600))
                case "claim":
                    await value(cluster.queue(name).put(b"", id="item"))
                    block = cluster.queue(name).claim()
                case _:
                    block = cluster.group(name).join()
            await work(await value(enter(block)))

    async def inner_body(self):
        cluster, other = self.cluster, self.holds["other"]
        upkeep = {"lease": lambda: other.keep_alive(), "claim": lambda: other.extend(60)}
        with anyio.CancelScope(shield=True) if self.is_async else nullcontext():
            await self.lose(self.holds["lost"])
            await self.note("write", cluster.kv.put, self.prefix + "own", b"")
            if self.is_async:
                async with anyio.create_task_group() as tasks:
                    tasks.start_soon(self.note, "task's write", cluster.kv.put, self.prefix + "task", b"")
            await self.note("other's upkeep", upkeep.get(self.kinds["other"]) or other.verify)
            await self.note("status", cluster.status)
            await self.note("other's check", other.check)
        if self.is_async:
            await anyio.lowlevel.checkpoint()

    async def lose(self, hold):
        name = self.prefix + "lost"
        if self.kinds["lost"] == "lock":
            await value(self.cluster.lock(name).break_("test"))
        elif self.kinds["lost"] == "claim":
            await value(self.cluster.queue(name).cancel("item", interrupt=True))
            with suppress(errors.StaleClaim):
                await value(hold.extend(60))
        else:
            hold._tenure.lose()  # the end of the session would cost both holds
        assert await value(hold.lost.wait(5))


def play_all(lost, is_async):
    """Return what was seen for each other kind and each order."""

    async def play(cluster):
        cases = product(KINDS, ("outer", "inner"))
        return {case: await Scene(cluster, lost, *case, is_async).play() for case in cases}

    async def in_loop():
        async with awaited(MachineHost([*HOLDERS, Fencing]), 600) as cluster:
            return await play(cluster)

    if is_async:
        return anyio.run(in_loop)
    with blocking(MachineHost([*HOLDERS, Fencing]), 600) as cluster:
        return run_without_loop(play(cluster))


@pytest.mark.parametrize("is_async", [False, True], ids=["blocking", "async"])
@pytest.mark.parametrize("lost", KINDS)
def test_a_lost_hold_stops_only_its_own_work(lost, is_async):
    for case, seen in play_all(lost, is_async).items():
        assert seen == expected(lost, *case, is_async), case
