"""Tests what programs see while a restored cluster waits for the old cluster's holders. Covers: SAFETY 55."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from itertools import count
from random import Random

import pytest
import trio

from tauraft import errors
from tauraft.facade.cluster import AsyncClient
from tauraft.server.administration import report
from tauraft.server.state_machine import levels
from tauraft.simulator.world import World, run_world
from tauraft_primitives.kv.messages import PutIf
from tests.simulator.chaos.programs import Program
from tests.simulator.chaos.restores import Backup
from tests.simulator.chaos.workload import Workload

pytestmark = pytest.mark.untimed


def play(story: Callable[[World, Backup, AsyncClient], Awaitable[None]], level: int = levels.NEWEST) -> None:
    """Run ``story`` with a cluster of one member, a backup of it, and a program whose session lasts 30 s."""

    async def start(world: World) -> None:
        world.nodes[0].newest_level = level
        world.start_all()
        await world.wait_for_leader()
        backup = Backup()
        await backup.take(Workload(world), Random(1))
        await run_program(world, lambda cluster: story(world, backup, cluster))

    run_world(1, start, replicas=1)


async def run_program(world: World, main: Callable[[AsyncClient], Awaitable[None]]) -> None:
    """Run ``main`` in a program that outlives the members."""
    program = next(one for seed in count() if (one := Program(world, Random(seed), [30])).home is None)
    await program.run(lambda cluster, _: main(cluster))


async def restore(world: World, backup: Backup) -> None:
    await backup.restore(world)
    world.nodes[0].newest_level = levels.NEWEST
    world.start_all()
    await world.wait_for_leader()


@pytest.mark.slow
@pytest.mark.parametrize("level", [levels.HOLDS_OFF - 1, levels.NEWEST])
@pytest.mark.parametrize("restarts", [0, 2])
@pytest.mark.usefixtures("old_levels")
def test_a_restored_cluster_grants_a_lock_only_after_the_old_holder_has_lost_it(level: int, restarts: int) -> None:
    async def story(world: World, backup: Backup, old: AsyncClient) -> None:
        hold = await old.lock("lock", ttl=600).acquire()  # the backup does not have this lock
        deadline, began_s = trio.current_time() + hold.remaining(), trio.current_time()
        assert hold.remaining() > 25
        await restore(world, backup)

        async def rival(cluster: AsyncClient) -> None:
            await cluster.lock("lock").acquire()
            assert deadline < trio.current_time() < began_s + 45

        async with trio.open_nursery() as nursery:
            nursery.start_soon(run_program, world, rival)
            for _ in range(restarts):
                await trio.sleep(4)
                await world.nodes[0].kill()
                world.start_all()

    play(story, level)


def test_calls_that_do_not_wait_fail_as_usual_and_the_status_says_why() -> None:
    async def use(cluster: AsyncClient) -> None:
        began_s = trio.current_time()
        await cluster.kv.put("key", b"1")
        await cluster.queue("mail").put(b"letter")
        assert await cluster.lock("lock").try_acquire() is None
        with pytest.raises(errors.WaitTimeout):
            await cluster.lock("lock").acquire(timeout=2)
        with pytest.raises(errors.QueueEmpty):
            await cluster.queue("mail").claim(timeout=0)
        assert trio.current_time() - began_s < 4

    async def story(world: World, backup: Backup, old: AsyncClient) -> None:
        await restore(world, backup)
        replica = world.nodes[0].replica
        assert replica is not None
        assert any("no lock or other hold for another 30 s" in text for text in report.warnings(replica))
        await run_program(world, use)
        await trio.sleep(30)
        assert not any("hold" in text for text in report.warnings(replica))

    play(story)


def test_holds_with_a_ttl_that_is_shorter_than_the_hold_off_are_usable_afterwards() -> None:
    async def use(cluster: AsyncClient) -> None:
        async def lease() -> None:
            assert not (await cluster.lease(ttl=3)).lost.is_set()

        async def lock() -> None:
            (await cluster.lock("lock", ttl=3).acquire()).check()

        async def claim() -> None:
            await (await cluster.queue("mail").claim(visibility=3, timeout=60)).ack()

        await cluster.queue("mail").put(b"letter")
        async with trio.open_nursery() as nursery:
            for job in (lease, lock, claim):
                nursery.start_soon(job)

    async def story(world: World, backup: Backup, old: AsyncClient) -> None:
        await restore(world, backup)
        await run_program(world, use)

    play(story)


def test_a_program_reads_while_it_waits_to_rejoin_its_group() -> None:
    async def story(world: World, backup: Backup, old: AsyncClient) -> None:
        membership = await old.group("workers").join()
        token = membership.token
        await restore(world, backup)
        await membership.lost.wait()
        await trio.sleep(1)
        assert await old.kv.get("key") is None and membership.token == token
        await world.wait_until(lambda: membership.token > token, 60)

    play(story)


def test_a_background_command_keeps_its_place_while_the_hold_off_defers_it() -> None:
    async def use(cluster: AsyncClient) -> None:
        cluster.submit_soon(PutIf("key", b"first", attach=0))
        await cluster.kv.put("key", b"second", timeout=60)
        await trio.sleep(35)
        assert (await cluster.kv.get("key")).value == b"second"

    async def story(world: World, backup: Backup, old: AsyncClient) -> None:
        await restore(world, backup)
        await run_program(world, use)

    play(story)
