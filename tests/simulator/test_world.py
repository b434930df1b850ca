"""Tests the simulator itself, such as its livelock detection, and the consequences of some single faults.

Covers: SAFETY 18.
"""

from __future__ import annotations

from dataclasses import dataclass

import pytest
import trio

from tauraft.fsm import FSM, Command, Context, applies
from tauraft.simulator.world import SeedFailed, World, run_world
from tests.simulator.chaos import runs
from tests.simulator.chaos.history import History

pytestmark = pytest.mark.untimed


def test_a_world_in_which_time_stands_still_is_reported_with_its_seed() -> None:
    async def story(world: World) -> None:
        while True:
            await trio.lowlevel.checkpoint()

    with pytest.raises(SeedFailed, match=r"seed 5: Livelock.*simulated time is stuck"):
        run_world(5, story)


@pytest.mark.simulation(seed=2)
@pytest.mark.dependency_internals
async def test_a_paused_process_keeps_its_stale_state_until_it_is_resumed(world: World) -> None:
    world.start_all()
    first = await world.wait_for_leader()
    assert first.replica is not None
    raft = first.replica.raft
    term = raft.term
    first.pause()
    await trio.sleep(5)
    assert raft.is_leader and raft.term == term
    second = world.leader
    assert second is not None and second is not first
    first.resume()
    await world.wait_until(lambda: not raft.is_leader, 1)
    first.pause()
    await first.kill()  # a paused process can be killed too
    first.start()
    await world.wait_until(lambda: first.is_up)


@pytest.mark.slow
def test_a_failed_run_reports_the_command_that_replays_it(monkeypatch: pytest.MonkeyPatch) -> None:
    def check(history: History) -> None:
        raise AssertionError("wrong")

    monkeypatch.setattr(runs, "check_linearizable", check)
    with pytest.raises(
        SeedFailed, match=r"wrong.*\n.*python -m tests.simulator.chaos 1 --rounds 1 --only flap --hazard none"
    ):
        runs.play(1, rounds=1, only=("flap",), hazards=())


def test_a_leader_cut_off_with_a_due_timer_sleeps_until_a_quorum_is_back() -> None:
    """The leader proposes the timer but cannot commit it. It must not keep waking up for that same timer."""

    async def story(world: World) -> None:
        world.start_all()
        leader = await world.wait_for_leader()
        async with world.client(ttl_s=1.0) as client:
            await client.opened()
        # The timer is the expiry of the closed client's session. It becomes due just before the leader steps down.
        await trio.sleep(0.6)
        others = [node.peer_id for node in world.nodes if node is not leader]
        world.network.partition([leader.peer_id], others)
        await trio.sleep(5)
        world.network.heal()
        await world.wait_until(lambda: _no_session_is_left(world))

    for seed in range(3):
        run_world(seed, story)


def _no_session_is_left(world: World) -> bool:
    return all(node.replica is not None and not len(node.replica.machine.sessions) for node in world.nodes)


@dataclass(frozen=True, slots=True)
class Who(Command[str], fsm="test.who"): ...


class Proposers(FSM, name="test.who", version=1):
    @applies(Who)
    def who(self, command: Who, context: Context) -> str:
        return context.proposer


@pytest.mark.simulation(seed=1)
async def test_an_entry_names_the_leader_that_proposed_it_whoever_forwarded_the_command(world: World) -> None:
    world.plugins = (Proposers,)
    world.start_all()
    said = []
    async with world.client() as client:
        await client.opened()
        for _ in range(3):
            leader = await world.wait_for_leader()
            said.append(await client.submit(Who()))
            assert said[-1] == leader.peer_id
            others = [node.peer_id for node in world.nodes if node is not leader]
            world.network.partition([leader.peer_id], others)
            await world.wait_until(lambda was=leader: world.leader not in (was, None))  # type: ignore[misc]
            world.network.heal()
            await trio.sleep(1)
    assert len(set(said)) > 1
