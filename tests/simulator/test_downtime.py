"""Stops a sole member in every way, and checks how much of the stop each clock counts. Covers: SAFETY 135."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from datetime import timedelta
from pathlib import Path
from random import Random
from unittest.mock import patch

import pytest
import trio

from tauraft.fsm import FSM, Context, applies, session_ended
from tauraft.limits import SECOND_NS
from tauraft.node import downtime
from tauraft.protocol.system import ProlongHoldOff
from tauraft.server.replica.applying import Applying
from tauraft.simulator.world import SimulatedClient, World, run_world
from tauraft.storage.file_system import read_whole, write_atomically
from tauraft.util.system import boot_clock_id
from tauraft_primitives.cron import messages as cron
from tauraft_primitives.cron.specs import read_spec
from tauraft_primitives.kv.messages import Get, Put
from tauraft_primitives.locks.messages import Acquire
from tests.simulator.chaos.pods import assembling_pods
from tests.simulator.deployment import Deployment

pytestmark = pytest.mark.untimed
PATH = f"/node/{downtime.FILE}"
HOUR_S = 3_600
YEAR_S = 365 * 24 * HOUR_S
START_S = 5  # what a start and an election may add to a clock


class Alarm(FSM, name="acme.alarm"):
    @applies
    def set(self, context: Context, delay_s: int) -> None:
        context.schedule("alarm", timedelta(seconds=delay_s), Alarm.ring(), clock="cluster")

    @applies
    def ring(self, context: Context) -> None:
        pass


class Loans(FSM, name="acme.loans"):
    @applies
    def lend(self, context: Context) -> None:
        context.schedule("loan", timedelta(seconds=600), Loans.end(), clock="cluster")

    @applies
    def end(self, context: Context) -> None:
        pass

    @session_ended
    def leave(self, session: int, context: Context) -> None:
        pass


class Host:
    """Runs the sole member as a pod, which starts and stops through the same code as a real node."""

    def __init__(self, world: World) -> None:
        self.world, self.deployment = world, Deployment(world)
        world.plugins, world.backup_storage = [Alarm, Loans], None
        [self.pod] = self.deployment.start(1, expect=1, is_disposable=False)

    @asynccontextmanager
    async def script(self) -> AsyncIterator[SimulatedClient]:
        async with self.world.client(host=self.pod) as client:
            await client.opened()
            yield client
            closed = trio.Event()
            client.connector.session.close(closed.set)
            await closed.wait()

    async def read_clocks(self) -> tuple[float, float]:
        """Return the cluster time and the data time of a new entry."""
        async with self.script():
            state = self.pod.replica.machine.state
            return state.now_ns / SECOND_NS, state.data_ns / SECOND_NS

    async def close(self) -> None:
        await self.pod.engine.perform(self.pod.namespace.shutdown.stop)
        await self.pod.kill()

    async def start(self) -> None:
        stopped = [pod for pod in self.deployment.pods if not pod.is_running]
        self.deployment.restart(stopped)
        await self.deployment.until_ready(stopped)

    async def count(self, stop: Stop, wall_error_s: float = 0) -> tuple[float, float]:
        """Stop for an hour, and return how much the cluster clock and the data clock have counted."""
        before = await self.read_clocks()
        await stop(self)
        for pod in self.deployment.pods:
            pod.clock.suspend(HOUR_S)
            pod.clock.wall_offset_s += wall_error_s
        await self.start()
        after = await self.read_clocks()
        return after[0] - before[0], after[1] - before[1]


type Stop = Callable[[Host], Awaitable[None]]


def play(story: Stop) -> None:
    async def start(world: World) -> None:
        host = Host(world)
        await host.deployment.until_ready([host.pod])
        await story(host)

    with assembling_pods():
        run_world(1, start)


def about(seconds: float) -> object:
    return pytest.approx(seconds, abs=START_S)


async def close(host: Host) -> None:
    await host.close()


async def close_and_run_without_a_session(host: Host) -> None:
    await host.close()
    await host.start()
    await trio.sleep(1)
    await host.close()


async def leave_as_the_last_member(host: Host) -> None:
    assert await host.pod.terminate() == ""


async def leave_a_tick_that_had_no_process(host: Host) -> None:
    async with host.script() as client:
        await client.submit(cron.Put("job", read_spec("@yearly"), cron.Policy(grace=30), run_now=True))
    await host.close()


@pytest.mark.parametrize(
    "stop", [close, close_and_run_without_a_session, leave_as_the_last_member, leave_a_tick_that_had_no_process]
)
def test_a_clean_stop_counts_on_the_cluster_clock(stop: Stop) -> None:
    async def story(host: Host) -> None:
        for _ in range(2):
            assert await host.count(stop) == (about(HOUR_S), about(HOUR_S))

    play(story)


async def kill(host: Host) -> None:
    await host.pod.kill()


async def close_and_then_kill(host: Host) -> None:
    await host.close()
    await host.start()
    await host.read_clocks()
    await host.pod.kill()


async def reboot(host: Host) -> None:
    await host.close()
    write_atomically(host.pod.disk, PATH, read_whole(host.pod.disk, PATH))  # it survives the reboot
    await host.pod.cut_power()


async def close_while_a_lock_is_held(host: Host) -> None:
    async with host.world.client(host=host.pod) as holder:
        await holder.submit(Acquire("lock"), waits=True)
        await host.close()


async def close_before_a_new_session_is_applied(host: Host) -> None:
    raft, last_index = host.pod.replica.raft, host.pod.replica.raft.last_index
    with patch.object(Applying, "apply"):
        async with host.world.client(host=host.pod):
            await host.world.wait_until(lambda: raft.last_index > last_index)
            await host.close()


async def close_during_a_hold_off(host: Host) -> None:
    host.pod.replica.propose_system(ProlongHoldOff(60 * SECOND_NS))
    await host.read_clocks()
    await host.close()


async def close_with_a_timer_of_a_plugin_that_has_holds(host: Host) -> None:
    async with host.script() as client:
        await client.submit(Loans.lend())
    await host.close()


async def close_while_a_tick_waits_for_its_turn(host: Host) -> None:
    async with host.script() as client:
        await client.submit(cron.Register(("job",)))
        await client.submit(cron.Put("job", read_spec("@yearly"), cron.Policy(grace=30), run_now=True))
    await host.close()


async def close_beside_a_learner(host: Host) -> None:
    [learner] = host.deployment.start(1, expect=3, is_disposable=False)
    await host.deployment.until_ready([learner])
    assert host.pod.replica.raft.membership.learners
    await learner.kill()
    await host.close()


async def keep_the_record_of_an_earlier_stop(host: Host) -> None:
    """A version that neither reads nor replaces the file has run meanwhile, and has left a session."""
    await host.close()
    record = read_whole(host.pod.disk, PATH)
    await host.start()
    await close_while_a_lock_is_held(host)
    write_atomically(host.pod.disk, PATH, record)


async def copy_the_log_before_the_record(host: Host) -> None:
    """The directory was copied file by file while the member was closing, so its log still has a session."""
    async with host.script():
        copy = host.pod.disk.copy()
    await host.close()
    write_atomically(copy, PATH, read_whole(host.pod.disk, PATH))
    host.pod.disk = copy
    copy.restart_process()


async def leave_the_record_of_another_cluster(host: Host) -> None:
    host.pod.replica.roster.cluster_id = bytes(16)
    await host.close()


async def damage_the_record(host: Host) -> None:
    await host.close()
    host.pod.disk.flip(PATH, Random(1).randrange(len(read_whole(host.pod.disk, PATH))))


async def run_on_an_unknown_clock(host: Host) -> None:
    host.pod.clock.boot_clock_id = lambda: ""
    await host.close()


@pytest.mark.parametrize(
    "stop",
    [
        kill,
        close_and_then_kill,
        reboot,
        close_while_a_lock_is_held,
        close_before_a_new_session_is_applied,
        close_during_a_hold_off,
        close_with_a_timer_of_a_plugin_that_has_holds,
        close_while_a_tick_waits_for_its_turn,
        close_beside_a_learner,
        keep_the_record_of_an_earlier_stop,
        copy_the_log_before_the_record,
        leave_the_record_of_another_cluster,
        damage_the_record,
        run_on_an_unknown_clock,
    ],
)
def test_the_cluster_clock_stands_still(stop: Stop) -> None:
    async def story(host: Host) -> None:
        assert await host.count(stop) == (about(0), about(HOUR_S))

    play(story)


def test_the_cluster_clock_passes_no_timer_of_a_third_party_plugin() -> None:
    async def story(host: Host) -> None:
        async with host.script() as client:
            await client.submit(Alarm.set(100))
        assert await host.count(close) == (about(100), about(HOUR_S))

    play(story)


@pytest.mark.parametrize("wall_error_s", [-YEAR_S, YEAR_S])
def test_a_wrong_date_does_not_change_what_a_clean_stop_counts(wall_error_s: int) -> None:
    async def story(host: Host) -> None:
        assert await host.count(close, wall_error_s) == (about(HOUR_S), about(HOUR_S))

    play(story)


@pytest.mark.parametrize("stop", [close, kill, close_and_then_kill, close_while_a_lock_is_held])
def test_a_wrong_date_at_the_start_expires_nothing(stop: Stop) -> None:
    async def story(host: Host) -> None:
        async with host.script() as client:
            await client.submit(Put("over", b"", ttl=HOUR_S / 2))
            await client.submit(Put("later", b"", ttl=2 * HOUR_S))
        await host.count(stop, YEAR_S)
        async with host.script() as client:
            assert await client.query(Get("over")) is None
            assert await client.query(Get("later")) is not None

    play(story)


def test_an_outdated_record_does_not_shorten_a_stop() -> None:
    async def story(host: Host) -> None:
        await host.close()
        record = read_whole(host.pod.disk, PATH)
        host.pod.disk.unlink(PATH)
        host.pod.clock.wall_offset_s += YEAR_S  # the data clock counts a year that this boot clock has not seen
        await host.start()

        async def kill_and_put_the_record_back(host: Host) -> None:
            await host.pod.kill()
            write_atomically(host.pod.disk, PATH, record)

        assert await host.count(kill_and_put_the_record_back) == (about(0), about(HOUR_S))

    play(story)


def test_each_boot_and_each_time_namespace_has_its_own_boot_clock(tmp_path: Path) -> None:
    names = [boot_clock_id(str(tmp_path))]
    for path, text in [
        ("sys/kernel/random/boot_id", "first\n"),
        ("sys/kernel/random/boot_id", "second\n"),
        ("self/timens_offsets", "monotonic 0 0\nboottime 0 0\n"),
        ("self/timens_offsets", "monotonic 0 0\nboottime 7200 0\n"),
    ]:
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).write_text(text)
        names.append(boot_clock_id(str(tmp_path)))
    assert names[0] == "" and len(set(names)) == 5
