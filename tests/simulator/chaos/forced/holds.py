"""Provides the steps that break locks, and that renew holds during a failover or an overload."""

from __future__ import annotations

from itertools import permutations
from typing import Any
from unittest.mock import patch

import trio

from tauraft.limits import BATCH_NS, KIB
from tauraft.protocol.system import Tick
from tauraft.server.replica.proposing import proposals
from tauraft.server.service.command_service import CommandService
from tauraft.server.service.session_changes import system_item
from tauraft.server.state_machine import Item, levels
from tauraft.simulator.world import NEAR_S
from tauraft_primitives.locks.messages import LOCKS, Acquire, AwaitRecall, Break, Release
from tests.simulator.chaos.dense.holds import passes
from tests.simulator.chaos.forced.script import Stage, forces, without_workload
from tests.simulator.chaos.hoarders import AGES_IN_TTLS, Hoarder
from tests.simulator.chaos.mechanisms import BOUNDARIES


@forces(f"change to level {levels.NEWEST}")
@without_workload
async def break_locks_around_an_upgrade(stage: Stage) -> None:
    """Check that a session is notified of exactly its broken locks, including one from before the upgrade."""
    async with stage.client() as holder:
        names = ("old", "first", "second", "intact")
        tokens = {name: (await holder.submit(Acquire(name), waits=True)).tokens[0] for name in names}

        async def expect_broken(*broken: str) -> None:
            expected = {tokens[name] for name in broken}
            locks: Any = stage.machine.runner.wake(LOCKS)
            indexed = set(locks.broken_holds.values())
            assert indexed == expected, f"the broken holds are {expected}, but their index has {indexed}"
            recalled = set(await holder.submit(AwaitRecall(()), 5, waits=True))
            assert recalled == expected, f"the broken holds are {expected}, but their holder learned of {recalled}"

        await holder.submit(Break("old", "before the upgrade"))
        await stage.nemesis._roll_out()
        await stage.reached()
        for name in ("first", "second"):
            await holder.submit(Break(name, "after the upgrade"))
        await expect_broken("old", "first", "second")
        await holder.submit(Release("first", tokens["first"]))
        await expect_broken("old", "second")


@forces()
@without_workload
async def renew_a_lease_across_a_failover(stage: Stage) -> None:
    """Check that a lease lasts while it is renewed, and then ends after its TTL although its session lives on."""
    async with stage.program() as (program, holder), stage.program() as (_, reader):
        lease = await holder.lease(2)
        await holder.kv.put("leased", b"", attach=lease)
        await stage.elect(stage.followers[0])
        await trio.sleep(3)
        assert passes(lease) and await reader.kv.get("leased"), "a lease has ended although it was renewed"
        stage.isolate(program.name)
        deadline_s = trio.current_time() + 2.5
        while await reader.kv.get("leased"):
            assert trio.current_time() < deadline_s, "a renewed lease has outlasted its TTL"
            await trio.sleep(0.1)
        assert not passes(lease), "a lease passes check(), but its key is gone"


@forces()
@without_workload
async def renew_a_lock_behind_a_backlog(stage: Stage) -> None:
    """Check that renewals overtake their session's writes, which wait at the leader for longer than the TTL."""
    async with stage.program() as (_, cluster):
        hold, began_s = await cluster.lock("flooded", ttl=1.5).acquire(), trio.current_time()
        for one, other in permutations(stage.world.nodes, 2):
            stage.world.network.link(one.peer_id, other.peer_id).delay_s = 0.05, 0.05
        with patch.object(proposals, "BYTE_NS", BATCH_NS // (2 * KIB)):  # Each write then takes its own round trip.
            async with trio.open_nursery() as writes:
                for _ in range(12):
                    writes.start_soon(cluster.kv.put, "flood", bytes(2 * KIB))
        stage.world.calm_links()
        assert trio.current_time() - began_s > 2, "the backlog did not outlast the TTL"
        assert passes(hold), "a backlog of writes has cost a lock"
        await hold.release()


@forces()
@without_workload
async def renew_while_other_commands_are_refused(stage: Stage) -> None:
    """Check that sessions and locks outlast their TTLs while no replica's quota or queue has space for a write."""
    propose = CommandService._propose

    def propose_behind_others(service: CommandService, items: list[Item]) -> None:
        propose(service, [system_item(Tick()), *service._commands.retry_all(), *items])

    async with (
        stage.program(ttl_s=4, host=stage.leader) as (_, at_leader),
        stage.program(ttl_s=4, host=stage.followers[0]) as (_, at_follower),
        trio.open_nursery() as writes,
    ):
        clusters = (at_leader, at_follower)
        holds = [await cluster.lock(f"reserved-{number}", ttl=1.5).acquire() for number, cluster in enumerate(clusters)]
        quotas = [node.service._commands._limit for node in stage.world.nodes]
        with (
            patch.object(proposals, "MAX_QUEUED_ITEMS", 0),
            patch.object(CommandService, "_propose", propose_behind_others),
        ):
            for cluster in clusters:
                writes.start_soon(cluster.kv.put, "refused", b"")
            await trio.sleep(0.2)
            assert all(quota.try_acquire(stage, quota._free_bytes) for quota in quotas)
            await trio.sleep(4.5)
            assert len(writes.child_tasks) == len(clusters), "a write has ended although the queues were full"
            assert all(map(passes, holds)), "a full queue or quota has cost a lock"
        for quota in quotas:
            quota.release(stage, quota.bytes_of(stage))


@forces()
@without_workload
async def confirm_grants_slowly(stage: Stage) -> None:
    """Check that a slow confirmation is repeated, and that the TTL counts from when the last one was sent (SAFETY 2)."""
    async with stage.program() as (program, slow), stage.program() as (_, other), trio.open_nursery() as nursery:

        async def delay_answers(delay_s: tuple[float, float], after_s: float = 0) -> None:
            await trio.sleep(after_s)
            for node in stage.world.nodes:
                stage.world.network.link(node.peer_id, program.name).delay_s = delay_s

        await delay_answers((0.6, 0.6))
        nursery.start_soon(delay_answers, NEAR_S, 0.7)  # By then, the first confirmation's answer is on its way.
        hold = await slow.lock("slow once", ttl=1, renew=False).acquire()
        assert hold.remaining() > 0.5, "a slow confirmation was not repeated"
        await delay_answers((0.6, 0.6))
        hold = await slow.lock("always slow", ttl=1, renew=False).acquire()
        await other.lock("always slow").acquire(timeout=5)
        assert not passes(hold), "a lock has two holders after repeated confirmations"


@forces(*BOUNDARIES)
@without_workload
async def end_sessions_of_each_age(stage: Stage) -> None:
    hoarder = Hoarder(stage.world, stage.random)
    for _ in AGES_IN_TTLS:
        await hoarder.use_one_session()
    await stage.reached()
