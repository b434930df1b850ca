"""Provides the steps that acknowledge queue items, and that lose many workers at once (SAFETY 76, 78 and 108)."""

from __future__ import annotations

from contextlib import AsyncExitStack
from typing import Any

import trio

from tauraft.fsm import Command
from tauraft.simulator.world import SimulatedClient
from tauraft_primitives.cron import messages as cron
from tauraft_primitives.cron.specs import read_spec
from tauraft_primitives.queues.messages import AckMany, Declare, Enqueue, Nack, TakeItems
from tests.simulator.chaos.forced.script import Stage, forces, without_workload
from tests.simulator.chaos.queue_workers import VISIBILITY_S, _expire


@forces("queue item returned with backoff", "current claim found for a batch", "stale claim passed over in a batch")
async def acknowledge_a_returned_item(stage: Stage) -> None:
    async with stage.client() as client:
        for _ in range(2):
            await client.submit(Enqueue("batch", b""))
        returned, kept = (one.token for one in await client.submit(TakeItems("batch", VISIBILITY_S, 2)))
        await client.submit(Nack(returned, backoff=True))
        assert await client.submit(AckMany("batch", (returned, kept))) == (returned,)


@forces("queue item acknowledged in the background", "command sent behind an acknowledgement")
async def reuse_an_id_at_once(stage: Stage) -> None:
    async with stage.program() as (_, cluster):
        queue = cluster.queue("reused", background_ack=True)
        await queue.put(b"", id="same")
        async with queue.claim(visibility=VISIBILITY_S):
            pass
        assert not (await queue.put(b"", id="same")).duplicate


@forces("command repeated after its predecessor")
async def overtake_an_acknowledgement(stage: Stage) -> None:
    """Drop the message in which a follower forwards an acknowledgement, so that the next claim is applied first."""
    host = stage.followers[0]
    async with stage.program(host=host) as (_, cluster):
        queue = cluster.queue("overtaken", background_ack=True)
        for id in ("first", "second"):
            await queue.put(b"", id=id, group="all")
        async with queue.claim(visibility=VISIBILITY_S):
            stage.world.network.set_faults(host.peer_id, stage.leader.peer_id, loss=1)
        await trio.sleep(0.02)
        stage.world.calm_links()
        async with queue.claim(visibility=VISIBILITY_S, timeout=0) as job:
            assert job.id == "second"


@forces("acknowledgement repeated in the next session")
async def lose_the_session_of_an_acknowledgement(stage: Stage) -> None:
    async with stage.program() as (_, cluster):
        queue = cluster.queue("in doubt", background_ack=True)
        await queue.put(b"")
        async with queue.claim(visibility=VISIBILITY_S):
            pass
        await cluster._caller.look(lambda host: _expire(cluster), None)
        await stage.reached()


@forces("queue swept for exhausted items")
async def exhaust_items(stage: Stage) -> None:
    """Return one item before the limit is lowered, and one afterwards. The replay checks that both are dead-lettered."""
    async with stage.client() as client:
        await client.submit(Enqueue("exhausted", b"", more=(b"",)))
        first, second = await client.submit(TakeItems("exhausted", VISIBILITY_S, 2))
        for command in (Nack(first.token), Declare("exhausted", 1), Nack(second.token)):
            await client.submit(command)


async def _wait(client: SimulatedClient, command: Command[Any]) -> None:
    with client.life:
        await client.submit(command, timeout_s=100, waits=True)


@forces("waiting claim passed over in doubt", "waiting claim heard from")
@without_workload
async def lose_all_workers(stage: Stage) -> None:
    """Kill the worker of an item together with those behind it in line. The replay checks who gets the item next."""
    take = TakeItems("orphaned", VISIBILITY_S, wait=True)
    async with stage.client() as survivor, trio.open_nursery() as nursery, AsyncExitStack() as stack:
        await survivor.submit(Enqueue("orphaned", b""))
        for _ in range(4):
            nursery.start_soon(_wait, await stack.enter_async_context(stage.client(ttl_s=2)), take)
        await trio.sleep(0.5)
        await stack.aclose()
        await _wait(survivor, take)


@forces("cron callback's process heard from")
@without_workload
async def lose_all_callbacks(stage: Stage) -> None:
    """Do the same to the processes that wait for the outcome of a run, which has failed because it has no process."""
    async with trio.open_nursery() as nursery, AsyncExitStack() as stack:
        for _ in range(4):
            client = await stack.enter_async_context(stage.client(ttl_s=2))
            await client.submit(cron.Subscribe(("orphaned",)))
            nursery.start_soon(_wait, client, cron.AwaitFailure())
        async with stage.client() as survivor:
            await survivor.submit(cron.Subscribe(("orphaned",)))
            await stack.aclose()
            await survivor.submit(cron.Declare("orphaned", read_spec("@yearly"), cron.Policy("any", grace=0.1)))
            await survivor.submit(cron.Trigger("orphaned"))
            await _wait(survivor, cron.AwaitFailure())
            await survivor.submit(cron.Delete("orphaned"))
