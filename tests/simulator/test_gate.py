"""Tests what clients and operators see while a replica's gate is closed. Covers: SAFETY 109."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

import pytest
import trio

from tauraft import errors
from tauraft.server.administration import report
from tauraft.server.administration.measurements import measurements
from tauraft.server.replica.gate import Gate, GateNotices
from tauraft.simulator.world import SimulatedNode, World, run_world
from tauraft_primitives.kv.messages import Get, Keys, Put
from tauraft_primitives.locks.messages import Acquire

pytestmark = [pytest.mark.slow, pytest.mark.untimed]

Story = Callable[[World, SimulatedNode, SimulatedNode], Awaitable[None]]
on_any_member = pytest.mark.parametrize("is_on_follower", [False, True])


def cause() -> str:
    return "the test says so"


def play(story: Story, is_on_follower: bool = False) -> None:
    """Run ``story`` with the leader of three members, and with the member that its clients use."""

    async def start(world: World) -> None:
        world.start_all()
        leader = await world.wait_for_leader()
        await trio.sleep(2)
        follower = next(node for node in world.nodes if node is not leader)
        await story(world, leader, follower if is_on_follower else leader)

    run_world(1, start)


def test_a_gate_gives_every_reason_until_the_last_check_has_none() -> None:
    gate, causes = Gate(), ["of one", "of another"]
    gate.add(lambda: causes[0])
    gate.add(lambda: causes[1])
    assert gate.reason == "waiting: no clients are served, because of one; and because of another"
    causes[0] = ""
    assert gate.reason == "waiting: no clients are served, because of another"
    causes[1] = ""
    assert not gate.reason


@on_any_member
def test_a_session_opens_only_after_the_gate(is_on_follower: bool, caplog: pytest.LogCaptureFixture) -> None:
    async def story(world: World, leader: SimulatedNode, home: SimulatedNode) -> None:
        leader.replica.availability.gate.add(cause)
        async with world.client(home=home) as client:
            await trio.sleep(20)
            assert not len(leader.replica.machine.sessions)
            assert cause() in client.connector.session.why_not_served[1]
            leader.replica.availability.gate.remove(cause)
            await client.submit(Put("key", b"1"), timeout_s=2)
            assert not client.connector.session.why_not_served[1]

    play(story, is_on_follower)
    assert caplog.text.count(cause()) == 1


@on_any_member
def test_a_holder_loses_its_session_by_its_own_deadline(is_on_follower: bool) -> None:
    async def story(world: World, leader: SimulatedNode, home: SimulatedNode) -> None:
        async with world.client(ttl_s=10, home=home) as client:
            await client.opened()
            leader.replica.availability.gate.add(cause)
            await trio.sleep(10.2)
            assert client.is_past_deadline

    play(story, is_on_follower)


@on_any_member
def test_commands_and_linearizable_reads_time_out_with_the_reason(is_on_follower: bool) -> None:
    async def story(world: World, leader: SimulatedNode, home: SimulatedNode) -> None:
        async with world.client(ttl_s=60, home=home) as client:
            await client.opened()
            leader.replica.availability.gate.add(cause)
            for call in (partial(client.submit, Put("key", b"1")), partial(client.query, Get("key"))):
                with pytest.raises(errors.TauraftError, match=cause()):
                    await call(timeout_s=3)
            assert not list(leader.replica.machine.runner.answer(Keys()))

    play(story, is_on_follower)


def test_the_leader_drops_the_commands_of_a_follower_that_has_no_notice(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story(world: World, leader: SimulatedNode, home: SimulatedNode) -> None:
        leader.replica.availability.gate.add(cause)
        async with world.client(home=home):
            await trio.sleep(5)
            assert not len(leader.replica.machine.sessions)

    monkeypatch.setattr(GateNotices, "take_frame", lambda *_: None)  # as in tauraft 0.11.0
    play(story, is_on_follower=True)


def test_a_lock_that_a_timer_grants_is_withheld_until_the_gate_opens() -> None:
    async def story(world: World, leader: SimulatedNode, home: SimulatedNode) -> None:
        granted = trio.Event()

        async def wait_for_lock() -> None:
            await waiter.submit(Acquire("lock"), timeout_s=100, waits=True)
            granted.set()

        async with world.client(ttl_s=3, home=home) as holder, world.client(ttl_s=60, home=home) as waiter:
            await holder.submit(Acquire("lock"), waits=True)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(wait_for_lock)
                await trio.sleep(1)
                leader.replica.availability.gate.add(cause)
                await trio.sleep(10)
                assert len(leader.replica.machine.sessions) == 1 and not granted.is_set()
                leader.replica.availability.gate.remove(cause)
                await world.wait_until(granted.is_set, 1)

    play(story)


def test_every_member_of_an_idle_cluster_reports_the_leaders_reason_and_is_not_ready() -> None:
    async def story(world: World, leader: SimulatedNode, home: SimulatedNode) -> None:
        def readiness() -> list[float]:
            samples = (one for node in world.nodes for one in measurements(node.replica))
            return [one.value for one in samples if one.name == "tauraft_is_ready"]

        await trio.sleep(30)
        leader.replica.availability.gate.add(cause)
        await trio.sleep(30)
        for node in world.nodes:
            text = report.warnings(node.replica)[0]
            assert cause() in text and report.topics(node.replica)[text] == "gate"
        assert readiness() == [0, 0, 0]
        leader.replica.availability.gate.remove(cause)
        await world.wait_until(lambda: readiness() == [1, 1, 1], 1)

    play(story)
