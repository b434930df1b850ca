"""Tests which time cron and other plugins see after a gap with many overdue timers. Covers: SAFETY 27, 124."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any
from unittest.mock import patch

import pytest
import trio

from tauraft.core import Entry
from tauraft.limits import SECOND_NS
from tauraft.server.replica.applying import Applying
from tauraft.server.state_machine import Machine, levels
from tauraft.simulator.world import SimulatedClient, World, run_world
from tauraft_primitives.cron import messages as cron
from tauraft_primitives.cron.specs import read_spec
from tauraft_primitives.kv.messages import Put
from tests.simulator.chaos.forced import gaps
from tests.simulator.chaos.forced.gaps import HOUR_S, MANY, PERIOD_S, Auctions

pytestmark = [pytest.mark.untimed, pytest.mark.slow]
WEEKEND_S = 60 * HOUR_S


class Site:
    """A cluster and a client. No process runs the jobs, so each fired tick waits."""

    def __init__(self, world: World, client: SimulatedClient) -> None:
        self.world, self.submit = world, client.submit

    @property
    def machine(self) -> Machine:
        machines = [node.replica.machine for node in self.world.nodes if node.replica is not None]
        return max(machines, key=lambda machine: machine.applied_index)

    @property
    def real_s(self) -> float:
        return self.world.nodes[0].clock.wall_ns() / SECOND_NS

    @property
    def is_catching_up(self) -> bool:
        return bool(self.machine.system.passes)

    @property
    def auctions(self) -> Any:
        return self.machine.state.fsms[Auctions.fsm_name]

    async def schedule(self, count: int, spec: str = f"@every {PERIOD_S}s", **options: Any) -> None:
        for number in range(count):
            await self.submit(cron.Put(str(number), read_spec(spec, "UTC"), cron.Policy(**options)))

    async def caught_up(self) -> None:
        real_s = self.real_s
        await self.world.wait_until(
            lambda: self.machine.state.wall_ns >= real_s * SECOND_NS and not self.is_catching_up
        )

    async def until_catching_up(self) -> None:
        with trio.fail_after(30):
            while not self.is_catching_up:
                await trio.sleep(0.0005)

    def ticks(self, state: str) -> list[tuple[str, float]]:
        ticks = self.machine.state.fsms[cron.CRON].ticks
        return [(job, at.timestamp()) for (job, at), tick in ticks.items() if tick.state == state]

    def decided_at_s(self) -> list[float]:
        """Return when cron has skipped each tick, by the time that it saw."""
        ticks = self.machine.state.fsms[cron.CRON].ticks
        return [tick.finished.timestamp() for tick in ticks.values() if tick.finished]


def play(
    story: Callable[[Site], Awaitable[None]],
    replicas: int = 3,
    level: int = levels.NEWEST,
    plugins: Sequence[object] = (Auctions,),
) -> None:
    async def start(world: World) -> None:
        world.plugins = plugins
        for node in world.nodes:
            node.newest_level, node.clock.wall_offset_s = level, 10
        world.start_all()
        await world.wait_for_leader()
        async with world.client(ttl_s=60, has_choice=True) as client:
            await story(Site(world, client))

    run_world(1, start, replicas=replicas)


@pytest.mark.parametrize("gap", gaps.GAPS)
def test_each_schedule_runs_once_after_a_gap(gap: gaps.Gap) -> None:
    async def story(site: Site) -> None:
        await site.schedule(2 * MANY)
        await gap(site.world, WEEKEND_S)
        ended_s = site.real_s
        await site.caught_up()
        fired = site.ticks("FIRED")
        assert len(fired) == len(dict(fired)) == 2 * MANY
        assert all(at_s > ended_s - PERIOD_S for _, at_s in fired)
        assert min(site.decided_at_s()) > ended_s - gaps.SLACK_S
        assert len(site.ticks("SKIPPED")) == 2 * MANY, "each job's missed ticks share one row"

    play(story)


def test_a_new_leader_proposes_nothing_after_a_gap_until_it_knows_the_timers() -> None:
    async def story(site: Site) -> None:
        site.world.snapshot_commands = 100_000
        await gaps.stop(site.world, 0)
        await site.schedule(2 * MANY)
        apply = Applying.apply
        withheld: dict[Applying, list[Entry]] = {}

        def apply_later(applying: Applying, entries: Sequence[Entry]) -> None:
            withheld.setdefault(applying, []).extend(entries)

        with patch.object(Applying, "apply", apply_later):
            await gaps.stop(site.world, WEEKEND_S)
            leader = await site.world.wait_for_leader()
            last_index = leader.replica.raft.last_index
            leader.replica.proposer.propose_first(leader.replica.maintenance.upkeep.announcement())
            await trio.sleep(1)
            assert leader.replica.raft.last_index == last_index
        for applying, entries in withheld.items():
            apply(applying, entries)
        await site.caught_up()

    play(story, plugins=())  # beside a third-party plugin, a new leader always applies its log before it proposes


@pytest.mark.parametrize("is_recurring", [False, True])
def test_no_command_sees_a_time_past_a_deadline_of_its_plugin(is_recurring: bool) -> None:
    async def story(site: Site) -> None:
        await site.schedule(2 * MANY)
        await site.submit(Auctions.open(0, 4 * MANY, is_recurring))
        with gaps.slow_entries(site.world):
            await gaps.step(site.world, WEEKEND_S)
            real_s = site.real_s
            with trio.fail_after(30):
                while site.auctions.seen.get("wall", 0) < real_s * SECOND_NS:
                    await site.submit(Auctions.bid(), 30)
                await site.submit(Auctions.bid(), 30)
        assert not list(site.auctions.faults)
        firings = set(site.auctions.firings.values())
        assert firings == {1 if is_recurring else 3}

    play(story)


def test_a_plugin_without_overdue_timers_and_the_history_see_the_present_at_once() -> None:
    async def story(site: Site) -> None:
        await site.schedule(6 * MANY)
        await gaps.step(site.world, WEEKEND_S)
        await site.until_catching_up()
        times_ns: list[int] = []
        site.machine.listeners.on_changes.append(lambda frames: times_ns.extend(frame.wall_ns for frame in frames))
        await site.submit(Auctions.bid())
        assert site.is_catching_up, "the command has waited for the timers"
        assert min(site.auctions.seen["wall"], *times_ns) > (site.real_s - 5) * SECOND_NS

    play(story)


def test_a_timer_that_a_command_sets_for_the_past_fires_before_the_next_command() -> None:
    async def story(site: Site) -> None:
        await site.schedule(6 * MANY)
        await gaps.step(site.world, WEEKEND_S)
        await site.until_catching_up()
        await site.submit(Auctions.open(-HOUR_S, 1, True))
        await site.submit(Auctions.bid())
        assert site.is_catching_up
        assert not list(site.auctions.faults)

    play(story)


def test_a_clock_that_is_corrected_during_the_catch_up_leaves_no_job_in_the_future() -> None:
    async def story(site: Site) -> None:
        await site.schedule(8 * MANY, misfire="skip")
        [node] = site.world.nodes
        await gaps.step(site.world, WEEKEND_S)
        node.slow_disk(lambda: 0.2)
        await site.until_catching_up()
        await gaps.step(site.world, PERIOD_S + 60 - WEEKEND_S)
        await site.world.wait_until(lambda: site.machine.state.present_ns < (site.real_s + 5) * SECOND_NS)
        node.slow_disk(None)
        await site.caught_up()
        await site.submit(Put("k", b""))
        stands = site.machine.state.fsms[cron.CRON].stands
        assert all(site.real_s < stand.next_us / 1e6 <= site.real_s + PERIOD_S for stand in stands.values())

    play(story, replicas=1)


@pytest.mark.usefixtures("old_levels")
def test_an_upgrade_after_a_gap_raises_the_level_before_it_fires_timers() -> None:
    async def story(site: Site) -> None:
        await site.schedule(2 * MANY)
        site.world.nodes[0].newest_level = levels.NEWEST
        await gaps.stop(site.world, WEEKEND_S)
        ended_s = site.real_s
        await site.caught_up()
        assert min(site.decided_at_s()) > ended_s - gaps.SLACK_S

    play(story, replicas=1, level=levels.CATCHES_UP)
