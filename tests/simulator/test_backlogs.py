"""Tests which plugin is charged with a backlog of timers. Covers: SAFETY 107."""

from __future__ import annotations

import itertools
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
import trio

from tauraft.errors import PluginSuspended
from tauraft.fsm import FSM, Context, Table, applies
from tauraft.limits import SECOND_NS
from tauraft.protocol.system import Resume, Suspend
from tauraft.server.replica.proposing import pacing
from tauraft.server.state_machine import AT_ONCE, TOO_MANY_TIMERS, levels
from tauraft.simulator.clock import SimulatedClock
from tauraft.simulator.world import SimulatedClient, World, run_world
from tauraft_primitives.cron import messages as cron
from tauraft_primitives.cron.specs import read_spec
from tests.primitives.harness import Harness
from tests.simulator.chaos.forced import gaps

pytestmark = pytest.mark.untimed
SYNC_S = 0.2  # An entry takes this long, so a few timers make a long backlog.
MILLISECOND_NS = 1_000_000
CLOCKS = pytest.mark.parametrize("clock", ["cluster", "wall"])


def start(context: Context, kind: Any, number: int, every_ns: int, clock: str, repeats: bool) -> None:
    at_ns = (context.wall_ns if clock == "wall" else context.now_ns) + every_ns
    context.schedule(str(number), at_ns, kind.ring(number, every_ns, clock, repeats), clock=clock)


def make_plugin(name: str) -> Any:
    class Bells(FSM, name=name):
        rung: Table[int, int]

        @applies
        def set(self, context: Context, count: int, every_ns: int, clock: str, repeats: bool) -> None:
            for number in range(count):
                start(context, Bells, number, every_ns, clock, repeats)

        @applies
        def spread(self, context: Context, count: int, clock: str) -> None:
            """Set timers for one firing, so close together that they make a backlog, but with others in between."""
            for number in range(count):
                start(context, Bells, number, SECOND_NS + number * MILLISECOND_NS // 4, clock, False)

        @applies
        def set_now(self, context: Context, first: int, count: int) -> None:
            for number in range(first, first + count):
                start(context, Bells, number, 1, "cluster", False)

        @applies
        def set_for_later(self, context: Context, count: int) -> None:
            for number in range(count):
                start(context, Bells, -1 - number, gaps.HOUR_S * SECOND_NS, "wall", False)

        @applies
        def ring(self, context: Context, number: int, every_ns: int, clock: str, repeats: bool) -> None:
            self.rung[len(self.rung)] = number
            if repeats:
                start(context, Bells, number, every_ns, clock, repeats)

        @applies
        def meter(self, context: Context, count: int, at_ns: int) -> None:
            for number in range(count):
                context.schedule(str(number), at_ns + number, Bells.bill(number, at_ns + number), clock="wall")

        @applies
        def bill(self, context: Context, number: int, at_ns: int) -> None:
            """Set the next timer for an hour after this one's own deadline."""
            at_ns += gaps.HOUR_S * SECOND_NS
            context.schedule(str(number), at_ns, Bells.bill(number, at_ns), clock="wall")

    return Bells


Crowd, Bystander = make_plugin("acme.crowd"), make_plugin("acme.bystander")


@pytest.fixture(autouse=True)
def _small_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pacing, "MOST_AT_ONCE", AT_ONCE)


@pytest.fixture(autouse=True)
def _moving_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let time pass between any two readings, as on a real machine. A clock that stands still is never held back."""
    passed_ns = itertools.count(step=10)
    for name in ("monotonic_ns", "wall_ns"):
        read = getattr(SimulatedClock, name)
        monkeypatch.setattr(SimulatedClock, name, lambda clock, read=read: read(clock) + next(passed_ns))


def play(story: Callable[[World, SimulatedClient], Awaitable[None]]) -> None:
    async def begin(world: World) -> None:
        world.plugins, world.snapshot_commands = [Crowd, Bystander], 100_000
        world.start_all()
        await world.wait_for_leader()
        async with world.client(ttl_s=600) as client:
            await story(world, client)

    run_world(1, begin, replicas=1)


def machine_of(world: World) -> Any:
    return world.nodes[0].replica.machine


def suspended(world: World) -> set[str]:
    return {name for name, row in machine_of(world).system.manifest.items() if row.suspended}


async def call_for(client: SimulatedClient, plugin: Any, duration_s: float) -> None:
    """Keep calling a plugin, and fail if a call is delayed."""
    with trio.move_on_after(duration_s):
        while True:
            with trio.fail_after(8 * SYNC_S):
                await client.submit(plugin.set(0, 0, "cluster", False))
            await trio.sleep(SYNC_S)


@pytest.mark.slow
@CLOCKS
@pytest.mark.parametrize("own_clock", ["cluster", "wall"])
def test_a_bystander_is_neither_delayed_nor_suspended(clock: str, own_clock: str) -> None:
    async def story(world: World, client: SimulatedClient) -> None:
        await client.submit(Bystander.set(2, 10 * MILLISECOND_NS, own_clock, True))
        await client.submit(Bystander.set_for_later(AT_ONCE))
        await client.submit(Crowd.spread(50 * AT_ONCE, clock))
        world.nodes[0].slow_disk(lambda: SYNC_S)
        await call_for(client, Bystander, 9)
        assert 0 < len(machine_of(world).state.fsms[Crowd.fsm_name].rung) < 50 * AT_ONCE, "the backlog did not last"
        assert not suspended(world)

    play(story)


@pytest.mark.slow
@CLOCKS
def test_only_the_plugin_whose_timers_never_end_is_suspended(clock: str) -> None:
    async def story(world: World, client: SimulatedClient) -> None:
        await client.submit(Bystander.set(2, MILLISECOND_NS, clock, True))
        world.nodes[0].slow_disk(lambda: SYNC_S)
        await client.submit(Crowd.set(3 * AT_ONCE, MILLISECOND_NS, clock, True))
        await call_for(client, Bystander, 12)
        assert suspended(world) == {Crowd.fsm_name}

    play(story)


@pytest.mark.slow
def test_callers_that_schedule_too_many_timers_do_not_get_the_plugin_suspended() -> None:
    async def story(world: World, client: SimulatedClient) -> None:
        world.nodes[0].slow_disk(lambda: SYNC_S)
        with trio.move_on_after(12):
            for first in itertools.count(step=12 * AT_ONCE):
                await client.submit(Crowd.set_now(first, 12 * AT_ONCE))
        assert not suspended(world)

    play(story)


@pytest.mark.slow
def test_a_few_recurring_timers_are_not_blamed_while_old_ones_drain() -> None:
    async def story(world: World, client: SimulatedClient) -> None:
        await client.submit(Crowd.spread(12 * AT_ONCE, "cluster"))
        await client.submit(Bystander.set_for_later(AT_ONCE))
        world.nodes[0].slow_disk(lambda: SYNC_S)
        await client.submit(Bystander.set(AT_ONCE - 5, MILLISECOND_NS // 10, "cluster", True))
        await call_for(client, Bystander, 10)
        assert 0 < len(machine_of(world).state.fsms[Crowd.fsm_name].rung) < 12 * AT_ONCE, "the backlog did not last"
        assert not suspended(world)

    play(story)


@pytest.mark.slow
def test_a_plugin_that_gains_on_the_clock_is_never_suspended() -> None:
    async def story(world: World, client: SimulatedClient) -> None:
        await client.submit(Crowd.meter(2 * AT_ONCE, world.nodes[0].clock.wall_ns() + 60 * SECOND_NS))
        world.nodes[0].slow_disk(lambda: SYNC_S)
        await gaps.step(world, 1_000 * gaps.HOUR_S)
        await call_for(client, Bystander, 25)
        assert Crowd.fsm_name in machine_of(world).system.passes
        assert not suspended(world)

    play(story)


async def overload_cron(world: World, client: SimulatedClient, count: int) -> None:
    for number in range(count):
        await client.submit(cron.Put(str(number), read_spec("@every 1s", "UTC")))
    world.nodes[0].slow_disk(lambda: SYNC_S)


@pytest.mark.slow
def test_a_bundled_plugin_that_is_behind_is_not_suspended(caplog: pytest.LogCaptureFixture) -> None:
    async def story(world: World, client: SimulatedClient) -> None:
        await overload_cron(world, client, 12 * AT_ONCE)
        for _ in range(25):
            with trio.fail_after(8 * SYNC_S):
                await client.submit(cron.Delete("absent"))
            await trio.sleep(1)
        behind_s = (world.nodes[0].clock.wall_ns() - machine_of(world).state.present_ns) / SECOND_NS
        assert behind_s < 12
        assert not suspended(world)

    play(story)
    assert caplog.text.count("plugin tauraft.cron is behind") == 1


def test_a_leader_resumes_only_a_bundled_plugin_that_was_suspended_for_a_backlog() -> None:
    async def story(world: World, client: SimulatedClient) -> None:
        reasons = {cron.CRON: TOO_MANY_TIMERS, Crowd.fsm_name: TOO_MANY_TIMERS, "tauraft.kv": "its results differ"}
        for name, reason in reasons.items():
            world.nodes[0].replica.proposer.propose_first(Suspend(name, 1, reason))
        with pytest.raises(PluginSuspended, match=r"resume-plugin acme\.crowd"):
            await client.submit(Crowd.set(0, 0, "wall", False))
        await trio.sleep(2)
        assert suspended(world) == {Crowd.fsm_name, "tauraft.kv"}

    play(story)


@pytest.mark.parametrize(("level", "order"), [(levels.RESUMES_IN_ORDER - 1, [0, 1, 2]), (levels.NEWEST, [2, 1, 0])])
def test_the_timers_of_a_resumed_plugin_fire_in_their_order(level: int, order: list[int]) -> None:
    replica = Harness(Crowd, level=level)
    session = replica.open()
    for count in (3, 2, 1):
        session.run(Crowd.set(count, (4 - count) * SECOND_NS, "wall", False))
    replica.system(Suspend(Crowd.fsm_name, 1, TOO_MANY_TIMERS))
    replica.advance(10)
    replica.system(Resume(Crowd.fsm_name))
    replica.advance(0)
    assert list(replica.fsm(Crowd).rung.values()) == order
