"""Tests a queue whose many workers lose their sessions together. Covers: SAFETY 108."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress

import pytest
import trio

from tauraft.errors import TauraftError
from tauraft.simulator.world import SimulatedClient, World, run_world
from tauraft_primitives.queues.messages import Declare, Enqueue, TakeItems

pytestmark = pytest.mark.untimed


class Workers:
    """Workers that keep every item that they get. ``begun`` has the attempt of each delivery, and its worker."""

    def __init__(self, world: World, ttl_s: float = 10) -> None:
        self.world, self._ttl_s = world, ttl_s
        self.clients: list[SimulatedClient] = []
        self.begun: list[tuple[int, SimulatedClient]] = []

    async def add(self, count: int, *, is_local: bool = False) -> None:
        for number in range(count):
            host = self.world.nodes[number % len(self.world.nodes)] if is_local else None
            client = await self.world.client(ttl_s=self._ttl_s, has_choice=True, host=host).__aenter__()
            self.clients.append(client)
            self.world.nursery.start_soon(self._work, client)
        await trio.sleep(1)

    async def _work(self, client: SimulatedClient) -> None:
        with client.life, suppress(TauraftError):
            await client.opened()
            [item] = await client.submit(TakeItems("q", 1_000, wait=True), timeout_s=1_000, waits=True)
            self.begun.append((item.attempts, client))

    def kill(self) -> None:
        for client in self.clients:
            client.kill()


async def put(world: World, max_attempts: int) -> None:
    async with world.client(has_choice=True) as client:
        await client.opened()
        await client.submit(Declare("q", max_attempts))
        await client.submit(Enqueue("q", b"", "x"))
        await trio.sleep(0.5)


async def lose_quorum(workers: Workers) -> None:
    workers.world.network.partition(*([node.peer_id] for node in workers.world.nodes))
    await trio.sleep(15)
    workers.world.network.heal()


async def restart_members(workers: Workers) -> None:
    for node in workers.world.nodes:
        await node.kill()
    await trio.sleep(15)
    workers.world.start_all()


async def kill_workers(workers: Workers) -> None:
    workers.kill()


@pytest.mark.slow
@pytest.mark.parametrize("count", [12, pytest.param(100, marks=pytest.mark.soak)])
@pytest.mark.parametrize(
    ("outage", "is_local"),
    [(lose_quorum, False), (restart_members, False), (kill_workers, False), (kill_workers, True)],
)
def test_an_item_outlasts_an_outage_of_all_its_workers(
    outage: Callable[[Workers], Awaitable[None]], is_local: bool, count: int
) -> None:
    async def story(world: World) -> None:
        world.start_all()
        await world.wait_for_leader()
        workers = Workers(world)
        await workers.add(count, is_local=is_local)
        await put(world, 2)
        await outage(workers)
        await world.wait_for_leader()
        await workers.add(1)
        await trio.sleep(15)
        assert [attempt for attempt, _ in workers.begun] == [1, 2]

    run_world(0, story)


@pytest.mark.slow
def test_an_item_with_one_attempt_is_not_given_to_a_session_that_was_given_up_in_an_outage() -> None:
    async def story(world: World) -> None:
        world.start_all()
        await world.wait_for_leader()
        workers = Workers(world)
        await workers.add(3)
        await lose_quorum(workers)
        await world.wait_for_leader()
        await workers.add(1)
        await put(world, 1)
        assert workers.begun == [(1, workers.clients[-1])]

    run_world(0, story)


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["worker", "leader"])
def test_a_roll_call_finds_a_living_worker_long_before_its_next_keepalive(fault: str) -> None:
    async def story(world: World) -> None:
        world.start_all()
        leader = await world.wait_for_leader()
        workers = Workers(world, ttl_s=300)
        await workers.add(2, is_local=fault == "worker")
        if fault == "leader":
            await leader.kill()
            await world.wait_for_leader()
        await put(world, 2)
        assert len(workers.begun) == 1
        if fault == "worker":
            workers.begun[0][1].kill()
            await trio.sleep(0.5)
            assert len(workers.begun) == 2

    run_world(0, story)
