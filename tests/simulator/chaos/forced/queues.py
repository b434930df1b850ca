"""Provides the steps that acknowledge queue items in batches and in the background (SAFETY 76 and 78)."""

from __future__ import annotations

import trio

from tauraft_primitives.queues.messages import AckMany, Declare, Enqueue, Nack, TakeItems
from tests.simulator.chaos.forced.script import Stage, forces
from tests.simulator.chaos.queue_workers import VISIBILITY_S, _expire


@forces("queue item returned with backoff", "current claim found for a batch", "stale claim passed over in a batch")
async def acknowledge_a_returned_item(stage: Stage) -> None:
    async with stage.client() as client:
        for _ in range(2):
            await client.submit(Enqueue("batch", b""))
        returned, kept = (one.token for one in await client.submit(TakeItems("batch", VISIBILITY_S, 2)))
        await client.submit(Nack(returned, backoff=True))
        assert await client.submit(AckMany("batch", (returned, kept))) == (returned,)


@forces("queue item acknowledged in the background", "command held back for an acknowledgement")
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
