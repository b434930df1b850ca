"""Provides the steps that snapshot, fill, rewrite or damage the replicated state."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import trio

from tauraft.errors import QuotaExceeded
from tauraft.fsm import FSM, Command, Context, Table, applies
from tauraft.records import dataclass
from tauraft_primitives.kv.messages import Put
from tauraft_primitives.kv.transaction import Transaction
from tauraft_primitives.locks.messages import Acquire
from tauraft_primitives.queues.messages import Enqueue, Pop
from tests.simulator.chaos.faults import _calling
from tests.simulator.chaos.forced.script import Stage, forces
from tests.simulator.chaos.unruly import LookAtTheClock

CONSTANT: Final = "simulator.constant"


@dataclass(frozen=True, slots=True)
class Rewrite(Command[None], fsm=CONSTANT):
    pass


class Constant(FSM, name=CONSTANT):
    """Always stores the same object. Only a machine that has loaded a snapshot holds a copy of it (SAFETY 53)."""

    texts: Table[int, str]

    @applies(Rewrite)
    def rewrite(self, command: Rewrite, context: Context) -> None:
        self.texts[0] = "always the same"


@forces()
async def keep_rewriting_a_row(stage: Stage) -> None:
    """Rewrite a row until the run ends, so that the shadow meets a rewrite wherever it loads a snapshot."""

    async def rewrite() -> None:
        async with stage.client() as client:
            while True:
                await client.submit(Rewrite())
                await trio.sleep(0.05)

    stage.world.nursery.start_soon(rewrite)
    await trio.sleep(3)


async def outrun_a_follower(stage: Stage) -> None:
    """Keep a follower down until the leader has discarded the entries that it needs."""
    follower, leader = stage.followers[0], stage.leader.replica
    assert leader is not None
    await follower.kill()
    needed = leader.raft.last_index + 1
    async with stage.client() as client:
        while leader.raft.log.first_index <= needed:
            await client.submit(Put("filler", stage.random.randbytes(4_000)))
    follower.start()


@forces("snapshot taken", "snapshot installed from the leader", "large snapshot installed")
async def install_a_snapshot(stage: Stage) -> None:
    await outrun_a_follower(stage)


@forces("snapshot loaded at a start", "committed entries left for a later turn")
async def restart_a_follower(stage: Stage) -> None:
    follower = stage.followers[-1]
    await follower.kill()
    async with stage.client() as client:
        for _ in range(3):
            await client.submit(Put("missed", b""))
    follower.start()


@forces("diverged rows copied from the leader", "plugin suspended")
async def diverge(stage: Stage) -> None:
    async with stage.client() as client:
        await client.submit(LookAtTheClock())


@forces(
    "quota checked", "history evicted for a command", "history evicted ahead of time", "command refused by the quota"
)
async def fill_the_quota(stage: Stage) -> None:
    """Write a value that fits only without some of the history, and then one that cannot fit."""
    nemesis, tables = stage.nemesis, stage.machine.tables
    with nemesis.workloads[0].idle("no client"):
        async with stage.client() as client:
            before_bytes = tables.size_bytes()
            for _ in range(10):
                puts = [Enqueue("finished", b"", stage.random.randbytes(16).hex()) for _ in range(10)]
                await client.submit(Transaction((), [*puts, *[Pop("finished")] * 10]).command)
            size_bytes = tables.size_bytes()
            await nemesis._at_leader(stage.world.namespace, _calling("set_quota", size=2 * size_bytes))
            await client.submit(Put("fits", bytes(size_bytes + (size_bytes - before_bytes) // 3)))
            with suppress(QuotaExceeded):
                await client.submit(Put("does not fit", bytes(2 * size_bytes)))
            await stage.reached()
        await nemesis._at_leader(stage.world.namespace, _calling("set_quota", size=None))


@forces("command deferred until a hold-off ended")
async def wait_out_the_hold_off(stage: Stage) -> None:
    with stage.nemesis.resting():
        async with stage.client() as client:
            await client.submit(Acquire("after the hold-off"), 60, waits=True)
