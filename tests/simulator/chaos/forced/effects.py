"""Provides the steps that reach the rarer parts of preparing entries (SAFETY 113). ``checkers.effects`` judges them."""

from __future__ import annotations

from contextlib import suppress
from unittest.mock import patch

import trio

from tauraft.errors import WaitTimeout
from tauraft.facade.delegate import Delegate
from tauraft.keys import Rank
from tauraft.limits import SECOND_NS
from tauraft.server.replica.proposing import preparing
from tauraft.server.state_machine.effects.row_patches import LARGE_BYTES
from tests.simulator.chaos.forced.script import Stage, forces, without_workload
from tests.simulator.chaos.migrations.ledger import Remind, Take
from tests.simulator.chaos.scale import SMALL_PIECE_BYTES
from tests.simulator.chaos.tally import Add
from tests.simulator.chaos.unruly import FICKLE, Keep, LookAtTheClock, Tell


@forces("entry prepared behind two others in flight")
async def overlap_prepared_entries(stage: Stage) -> None:
    for node in stage.world.nodes:
        node.is_far = True
    stage.world.calm_links()
    await stage.elect(stage.followers[0])  # only a new leader measures the round trip again
    sums: list[int] = []

    async def add() -> None:
        sums.append(await client.submit(Add("overlapping", 1)))

    async with stage.client() as client, trio.open_nursery() as nursery:
        for _ in range(30):
            nursery.start_soon(add)
            await trio.sleep(0.02)
    assert sorted(sums) == list(range(1, 31)), f"each addition must see the earlier ones, but the sums are {sums}"
    for node in stage.world.nodes:
        node.is_far = False
    stage.world.calm_links()


@forces("effects cut into pieces", "pieces of a deposed leader dropped")
async def depose_a_leader_between_pieces(stage: Stage) -> None:
    """The first entry of the next leader is whole, because the pieces have their usual size again by then."""
    old = stage.leader

    async def depose() -> None:
        with patch.object(preparing, "PIECE_BYTES", SMALL_PIECE_BYTES):
            nursery.start_soon(stage.nemesis._depose_between_pieces)
            await old.ended()

    async with stage.client() as client, trio.open_nursery() as nursery:
        nursery.start_soon(depose)
        await trio.sleep(0.01)
        assert await client.submit(Tell(3 * SMALL_PIECE_BYTES), 30) == bytes(3 * SMALL_PIECE_BYTES)


@forces("row written as a patch")
async def grow_a_large_row(stage: Stage) -> None:
    async with stage.client() as client:
        await client.submit(Keep(2 * LARGE_BYTES))
        assert await client.submit(Keep(1)) == 2 * LARGE_BYTES + 1


@forces(
    "third-party timer in a prepared entry",
    "withdrawal in a prepared entry",
    "end of a session in a prepared entry",
    "delegated request in a prepared entry",
)
@without_workload
async def reach_a_plugin_without_its_commands(stage: Stage) -> None:
    """Let a timer fire, a wait time out, and the session of a holder expire."""
    async with stage.program() as (_, gateway):
        caller = Delegate(gateway, "web", Rank.CLIENT)
        await caller.submit(Remind("prepared", SECOND_NS // 10), request_id="once")
        session = (await caller.open_session(20)).credential
        async with stage.client(2) as holder:
            await holder.submit(Take(), waits=True)
            with suppress(WaitTimeout):
                await caller.submit(Take(), session=session, wait=0.5)
        await caller.submit(Take(), session=session, wait=10)


@forces()
async def call_a_plugin_that_is_not_deterministic(stage: Stage) -> None:
    async with stage.client() as client:
        await client.submit(LookAtTheClock())
        await trio.sleep(3)  # the members compare their checksums meanwhile
        await client.submit(LookAtTheClock())
    await trio.sleep(1)
    digests = {node.replica.machine.row_digests()[FICKLE] for node in stage.world.nodes if node.replica}
    assert len(digests) == 1, "all members must have the rows that the leader's handler has written"
