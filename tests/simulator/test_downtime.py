"""Stops a sole member in every way, in a seeded order, and checks how much of each stop counts. Covers: SAFETY 15."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import asynccontextmanager
from datetime import timedelta
from unittest.mock import patch

import pytest
import trio

from tauraft.fsm import FSM, Context, applies
from tauraft.node import downtime
from tauraft.node.downtime import Downtime
from tauraft.server.replica.applying import Applying
from tauraft.server.replica.proposing.proposer import Proposer
from tauraft.simulator.world import World
from tauraft.storage.file_system import read_whole
from tauraft_primitives.cron import messages as cron
from tauraft_primitives.cron.specs import read_spec
from tauraft_primitives.kv.messages import Get, Put
from tauraft_primitives.locks.messages import Acquire
from tests.simulator.chaos.checkers.cluster_time import checking_cluster_time
from tests.simulator.chaos.pods import assembling_pods
from tests.simulator.deployment import Deployment

pytestmark = pytest.mark.untimed
PATH = f"/node/{downtime.FILE}"
START_S = 5  # what a start and an election may add to the cluster time


@pytest.fixture(autouse=True)
def _checked_pods() -> Iterator[None]:
    with checking_cluster_time(), assembling_pods():
        yield


class Alarm(FSM, name="acme.alarm"):
    @applies
    def set(self, context: Context, delay_s: int) -> None:
        context.schedule("alarm", timedelta(seconds=delay_s), Alarm.ring())

    @applies
    def set_by_date(self, context: Context, delay_s: int) -> None:
        context.schedule("alarm", context.wall_time + timedelta(seconds=delay_s), Alarm.ring())

    @applies
    def ring(self, context: Context) -> None:
        context.run(Put("rung", b""))


class Host:
    """Runs the sole member. Each step finds it running without a session, and leaves it so."""

    def __init__(self, world: World) -> None:
        self.world, self.deployment = world, Deployment(world)
        world.plugins, world.backup_storage = [Alarm], None
        [self.pod] = self.deployment.start(1, expect=1, is_disposable=False)
        self.stopped_at_s = 0.0

    @property
    def now_s(self) -> float:
        return self.world.leader.replica.cluster_clock.stamp()[0] / 1e9

    @asynccontextmanager
    async def script(self):
        async with self.world.client(host=self.pod) as client:
            yield client
            closed = trio.Event()
            client.connector.session.close(closed.set)
            await closed.wait()

    async def stop(self, how=None) -> None:
        self.stopped_at_s = self.now_s
        await (how or self.pod.stop_without_leaving)()

    async def start(self, *others) -> None:
        self.deployment.restart([self.pod, *others])
        await self.deployment.until_ready([self.pod, *others])

    async def return_later(self, *others, counts_s: float | None = None) -> None:
        """Start after a while, and check that ``counts_s`` seconds were counted. None means the whole stop."""
        gap_s = self.world.random.uniform(60, 120)
        await trio.sleep(gap_s)
        await self.start(*others)
        counted_s = self.now_s - self.stopped_at_s
        if counts_s == 0:
            assert counted_s < START_S
        else:
            assert counted_s == pytest.approx(counts_s or gap_s * self.pod.clock.rate, abs=1)


async def stop_cleanly(host: Host) -> None:
    async with host.script() as client:
        await client.submit(Put("short", b"", ttl=50))
        await client.submit(Put("long", b"", ttl=10_000))
    await host.stop()
    await host.return_later()
    async with host.script() as client:
        assert await client.query(Get("short")) is None
        assert await client.query(Get("long")) is not None


async def stop_twice_without_a_write(host: Host) -> None:
    for _ in range(2):
        await host.stop()
        await host.return_later()


async def kill(host: Host) -> None:
    await host.stop(host.pod.kill)
    await host.return_later(counts_s=0)


async def reboot(host: Host) -> None:
    await host.stop()
    await host.pod.cut_power()
    await host.return_later(counts_s=0)


async def move_to_a_clock_that_is_ahead(host: Host) -> None:
    await host.stop()
    host.pod.clock._started_s -= 1_000
    await host.return_later(counts_s=0)


async def run_on_an_unknown_clock(host: Host) -> None:
    await host.stop()
    with patch.object(host.pod, "boot_clock_id", lambda: ""):
        await host.start()
        await move_to_a_clock_that_is_ahead(host)
        await host.stop()
    await host.start()


async def set_the_wall_clock_ahead(host: Host) -> None:
    await host.stop()
    host.pod.clock.wall_offset_s += 1_000
    await host.return_later()


async def stop_while_a_lock_is_held(host: Host) -> None:
    async with host.world.client(host=host.pod) as holder:
        await holder.submit(Acquire("lock"), waits=True)
        await host.stop()
        await host.return_later(counts_s=0)
    await host.world.wait_until(lambda: len(host.pod.replica.machine.sessions) == 0)


async def stop_during_the_replay(host: Host) -> None:
    """The entries that are not applied yet could open a session or set a timer."""
    await host.pod.replica.compaction.take_soon()  # an unapplied change of membership would prevent the election
    await host.pod.kill()
    with patch.object(Applying, "apply"):
        host.pod.start()
        await host.world.wait_for_leader()
        await host.stop()
    await host.return_later(counts_s=0)


async def roll_back(host: Host) -> None:
    """Run a version that neither reads nor replaces the file."""
    await host.stop()
    with patch.object(Downtime, "begin"), patch.object(Downtime, "count"):
        await host.return_later(counts_s=0)
        async with host.script() as client:
            await client.submit(Put("short", b"", ttl=50))
        await host.stop()
    await host.return_later(counts_s=0)
    await stop_cleanly(host)


async def roll_back_without_a_timestamp(host: Host) -> None:
    """A change of membership has no timestamp either, so such a run could have added a member."""
    await host.stop()
    with patch.object(Downtime, "begin"), patch.object(Downtime, "count"), patch.object(Proposer, "propose"):
        await host.return_later(counts_s=0)
        await host.stop(host.pod.kill)
    await host.return_later(counts_s=0)


async def add_a_learner(host: Host) -> None:
    await _add_members(host, 1, voters=1)


async def add_voters(host: Host) -> None:
    await _add_members(host, 2, voters=3)


async def _add_members(host: Host, count: int, voters: int) -> None:
    others = host.deployment.start(count, expect=3, is_disposable=False)
    await host.deployment.until_ready(others)
    await host.world.wait_until(lambda: len(host.pod.replica.machine.membership.voters) == voters)
    await host.stop()
    for other in others:
        await other.stop_without_leaving()
    await host.return_later(*others, counts_s=0)
    for other in others:
        assert await other.terminate() == ""
    await host.world.wait_for_leader()


async def leave_the_file_of_another_cluster(host: Host) -> None:
    host.pod.replica.cluster_id = bytes(16)
    await host.stop()
    await host.return_later(counts_s=0)


async def damage_the_file(host: Host) -> None:
    await host.stop()
    host.pod.disk.flip(PATH, host.world.random.randrange(len(read_whole(host.pod.disk, PATH))))
    await host.return_later(counts_s=0)


async def set_a_timer_of_a_plugin(host: Host) -> None:
    async with host.script() as client:
        await client.submit(Alarm.set(20))
    await host.stop()
    await host.return_later(counts_s=20)


async def leave_a_run_without_a_grace(host: Host) -> None:
    assert await _leave_a_run(host, cron.Policy(), "report", counts_s=None) == "FIRED"


async def leave_a_run_that_cannot_wait_for_its_turn(host: Host) -> None:
    assert await _leave_a_run(host, cron.Policy(grace=30), "", counts_s=None) == "SKIPPED"


async def leave_runs_that_may_wait_for_their_turn(host: Host) -> None:
    assert await _leave_a_run(host, cron.Policy(grace=30), "report", counts_s=0) == "FIRED"
    for policy in cron.Policy(grace=30, overlap="queue_one"), cron.Policy(grace=30, misfire="all"):
        assert await _leave_a_run(host, policy, "", counts_s=0) == "FIRED"


async def leave_a_run_of_a_shared_function(host: Host) -> None:
    async with host.script() as client:
        await client.submit(cron.Put("other", read_spec("@yearly"), plan=cron.Plan("job")))
    assert await _leave_a_run(host, cron.Policy(grace=30), "", counts_s=0) == "FIRED"
    async with host.script() as client:
        await client.submit(cron.Delete("other"))


async def _leave_a_run(host: Host, policy: cron.Policy, function: str, counts_s: float | None) -> str:
    """Stop while a cron run waits for a process, and return the run's state after the next start."""
    async with host.script() as client:
        await client.submit(cron.Put("job", read_spec("@yearly"), policy, cron.Plan(function), run_now=True))
    await host.stop()
    await host.return_later(counts_s=counts_s)
    async with host.script() as client:
        [run] = await client.query(cron.History("job"))
        await client.submit(cron.Delete("job", with_history=True))
    await trio.sleep(10)  # the timer that reports a waiting run outlives it, and a later step counts the timers
    return run.state


async def set_too_many_deadlines(host: Host) -> None:
    async with host.script() as client:
        for ttl in 10, 20, 30, 40:
            await client.submit(Put(f"key/{ttl}", b"", ttl=ttl))
    with patch.object(downtime, "MAX_DUE_TIMERS", 3):
        await host.stop()
    await host.return_later(counts_s=30)


STEPS = [
    stop_cleanly,
    stop_twice_without_a_write,
    kill,
    reboot,
    move_to_a_clock_that_is_ahead,
    run_on_an_unknown_clock,
    set_the_wall_clock_ahead,
    stop_while_a_lock_is_held,
    stop_during_the_replay,
    roll_back,
    roll_back_without_a_timestamp,
    add_a_learner,
    add_voters,
    leave_the_file_of_another_cluster,
    damage_the_file,
    set_a_timer_of_a_plugin,
    leave_a_run_without_a_grace,
    leave_a_run_that_cannot_wait_for_its_turn,
    leave_runs_that_may_wait_for_their_turn,
    leave_a_run_of_a_shared_function,
    set_too_many_deadlines,
]


@pytest.mark.simulation
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(1, 30))])
async def test_only_the_clean_stop_of_an_unused_sole_member_is_counted(world: World, seed: int) -> None:
    host = Host(world)
    await host.deployment.until_ready([host.pod])
    for step in world.random.sample(STEPS, len(STEPS)):
        async with host.script() as client:  # the checker of the cluster time needs an entry after each step
            await client.submit(Put("step", step.__name__.encode()))
        await step(host)


@pytest.mark.simulation(seed=1)
async def test_a_timer_for_a_date_is_due_after_a_reboot(world: World) -> None:
    host = Host(world)
    await host.deployment.until_ready([host.pod])
    async with host.script() as client:
        await client.submit(Alarm.set_by_date(50))
        assert await client.query(Get("rung")) is None
    await reboot(host)
    async with host.script() as client:
        assert await client.query(Get("rung")) is not None
