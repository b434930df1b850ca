"""Provides a queue worker that acknowledges in the background, and checks the order of its own commands (SAFETY 78).

Each round has its own queue, whose items form one group. The claims outlast any run, so only the end of the session can
make the cluster refuse an acknowledgement. Within one session, the worker must therefore get each item once and in
order, and must be able to reuse an item's id as soon as the item's block has ended. After a lost session, the put may be
a duplicate, but the item must then remain in the queue.
"""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from random import Random
from typing import Final

import trio

from tauraft import errors
from tauraft.client.session import State
from tauraft.facade.cluster import AsyncClient
from tauraft_primitives.queues.handle import AsyncQueue
from tests.simulator.chaos.workload import Workload

VISIBILITY_S: Final = 3_600
ITEMS: Final = 4


async def work_on_items(workload: Workload, cluster: AsyncClient, random: Random) -> None:
    while not workload.is_over:
        with suppress(errors.TauraftError), trio.move_on_after(15):
            await _drain_one_queue(workload, cluster, random)
        await trio.sleep(random.uniform(0, 1))


async def _drain_one_queue(workload: Workload, cluster: AsyncClient, random: Random) -> None:
    queue, life = cluster.queue(f"worker-{random.getrandbits(48)}", background_ack=True), cluster._caller.life
    expected = deque(map(str, range(ITEMS)))

    def require(is_so: bool, otherwise: str) -> None:
        if not is_so and cluster._caller.life is life:
            raise AssertionError(f"{otherwise}, in {queue.name} with the items {list(expected)} left")

    def is_held_off() -> bool:
        return any(node.replica and node.replica.machine.hold_off.ends_ns for node in workload.world.nodes)

    for id in expected:
        await queue.put(b"", id=id, group="all")
    while expected:
        timeout, was_held_off = random.choice((0, 0, 0.2)), is_held_off()
        try:
            async with queue.claim(visibility=VISIBILITY_S, timeout=timeout) as job:
                require(job.id == expected.popleft() and job.attempts == 1, "an item was repeated or out of order")
                await trio.sleep(random.uniform(0, 0.5))
        except errors.QueueEmpty:
            # A claim also ends like this in a hold-off, and if the cluster is slower than its timeout.
            is_excused = timeout > 0 or was_held_off or is_held_off()
            require(is_excused, "a claim overtook an acknowledgement, and missed the next item")
            return
        luck = random.random()
        if luck < 0.04:
            await cluster._caller.look(lambda host: _expire(cluster), None)
        if luck < 0.4:
            again = await queue.put(b"", id=job.id, group="all")
            require(not again.duplicate, "a put overtook an acknowledgement")
            expected.append(job.id)
            if again.duplicate:
                await _require_survival(cluster, queue, job.id)
                return
    require(await queue.len() == 0, "an acknowledgement had no effect")


def _expire(cluster: AsyncClient) -> None:
    """Let the client's own deadline pass while the acknowledgement is on its way. The cluster's deadline is later."""
    session = cluster._caller.session
    if session.state is State.OPEN:
        session._expire()


async def _require_survival(cluster: AsyncClient, queue: AsyncQueue, id: str) -> None:
    """Check that no acknowledgement from a lost session finishes an item that a later put has found in the queue."""
    life = cluster._caller.life  # a restored backup may undo the put, but it also ends the session
    await trio.sleep(3)
    item = await queue.get(id)
    if item is not None and item.state == "acked" and cluster._caller.life is life:
        raise AssertionError(f"a put overtook the acknowledgement of a lost session, in {queue.name}")
