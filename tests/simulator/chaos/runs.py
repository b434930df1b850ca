"""Plays one chaos run: starts a cluster and its clients, injects faults, heals them, and runs every checker.

The seed chooses the number of members, whether one member has a slow network link (a *far* member), the faults, and the
client misbehaviours from ``hazards.py``. ``python -m tests.simulator.chaos SEED [--count N]`` plays a run from the
command line.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import replace
from random import Random
from typing import Final

import trio

from tauraft.records import dataclass
from tauraft.simulator.world import SeedFailed, World, run_world
from tauraft_primitives.kv.messages import Get, Put
from tauraft_primitives.locks.messages import Info
from tests.simulator.chaos.checkers.cluster_time import checking_cluster_time
from tests.simulator.chaos.checkers.linearizability import check_linearizable
from tests.simulator.chaos.faults import Nemesis
from tests.simulator.chaos.hazards import Hazards
from tests.simulator.chaos.scale import scaled_down
from tests.simulator.chaos.stopwatch import Stopwatch, TimeReaders
from tests.simulator.chaos.tally import RELEASES
from tests.simulator.chaos.unruly import FICKLE, Fickle, Unruly
from tests.simulator.chaos.workload import Work, Workload

PEACE_S = 60.0  # how soon after the last fault everything must work again
NEAR_ENTRIES = 30  # under load, a member counts as caught up if it is at most this many entries behind
# The percentage of runs that include each hazard. "far_member" gives one member a slow network link.
HAZARDS: Final = {
    "call_an_unruly_plugin": 40,
    "call_a_fickle_plugin": 15,
    "work_beside_a_long_wait": 20,
    "go_to_the_limits": 12,
    "let_a_crowd_expire": 20,
    "far_member": 20,
}


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of a run. ``trace`` is a digest of the history and the final state, and is the same for each
    replay.
    """

    acknowledged: int
    counted: int
    holds: int
    faults: tuple[str, ...]
    trace: str


def play(seed: int, *, rounds: int = 4, only: Sequence[str] = (), hazards: Sequence[str] | None = None) -> Outcome:
    """Play one seed, and return its outcome.

    ``only`` restricts the nemesis to the named faults. ``hazards`` names the hazards to include. If it is None, the
    seed chooses them. A failure raises ``SeedFailed``, whose message includes the command that replays the run.
    """
    found: list[Outcome] = []

    async def story(world: World) -> None:
        found.append(await _story(world, rounds, only, chosen))

    draw = Random(f"hazards of {seed}")
    chosen = (
        [name for name, percent in HAZARDS.items() if draw.randrange(100) < percent] if hazards is None else hazards
    )
    if hazards is None and "far_member" in chosen:
        # Sending a snapshot of several megabytes to the far member would take longer than the whole run.
        chosen = [name for name in chosen if name != "go_to_the_limits"]
    replicas = 5 if seed % 5 == 4 else 1 if seed % 10 == 3 and not only else 3
    try:
        with scaled_down(draw, has_far_member="far_member" in chosen), checking_cluster_time():
            run_world(seed, story, replicas=replicas)
    except SeedFailed as failed:
        options = [f" --rounds {rounds}" if rounds != 4 else "", *(f" --only {name}" for name in only)]
        if hazards is not None:
            options += [f" --hazard {name}" for name in hazards or ("none",)]
        raise SeedFailed(
            f"{failed}\nthe same run: python -m tests.simulator.chaos {seed}{''.join(options)}"
        ) from failed.__cause__
    return found[0]


async def _story(world: World, rounds: int, only: Sequence[str], hazards: Sequence[str]) -> Outcome:
    releases = [replace(release, plugins=(*release.plugins, Unruly, Fickle, Stopwatch)) for release in RELEASES]
    world.snapshot_commands = world.random.choice((8, 40, 200, 1_000))
    world.fickle = frozenset((FICKLE,))
    workload = Workload(world)
    nemesis = Nemesis(
        world, Random(world.random.getrandbits(64)), workload.clients, only, workload.write_large, releases
    )
    registers, counts = workload.use_registers, workload.count_under_lock
    jobs: list[Work] = [registers, registers, registers, counts, counts, counts, workload.grow]
    jobs += [TimeReaders(workload).read_the_time] * 2
    jobs += [getattr(Hazards(workload), name) for name in hazards if name != "far_member"]
    if "far_member" in hazards and len(world.nodes) > 1:
        world.nodes[0].is_far = True
        world.snapshot_commands = min(world.snapshot_commands, 40)
    world.calm_links()
    world.start_all()
    await world.wait_for_leader()
    async with trio.open_nursery() as observers:
        observers.start_soon(_observe, world)
        async with trio.open_nursery() as workers:
            for job in jobs:
                workers.start_soon(workload.employ, job, Random(world.random.getrandbits(64)))
            await nemesis.torment(rounds)
            await trio.sleep(2)
            await _all_catch_up(world)
            workload.is_over = True
            workers.cancel_scope.deadline = trio.current_time() + PEACE_S
        if workers.cancel_scope.cancelled_caught:
            raise AssertionError(f"{PEACE_S:g} s after the last fault a client still waits")
        await _judge(world, workload)
        observers.cancel_scope.cancel()
    leader = await world.wait_for_leader()
    assert leader.replica is not None
    machine = leader.replica.machine
    trace = hashlib.sha256(
        repr((workload.history.operations, machine.tables.digest(), machine.revision, trio.current_time())).encode()
    ).hexdigest()
    return Outcome(workload.acknowledged, workload.counted, workload.exclusion.holds, tuple(nemesis.done), trace)


async def _all_catch_up(world: World) -> None:
    """Wait until all members have caught up, while the clients keep writing.

    This fails if a member receives one snapshot after another because each is already too old when it arrives.
    """

    def behind() -> dict[str, int]:
        applied = {node.peer_id: node.replica.machine.applied_index if node.replica else 0 for node in world.nodes}
        return {peer_id: max(applied.values()) - index for peer_id, index in applied.items()}

    try:
        await world.wait_until(lambda: max(behind().values()) <= NEAR_ENTRIES, PEACE_S)
    except trio.TooSlowError:
        raise AssertionError(
            f"{PEACE_S:g} s after the last fault members are still so many entries behind: {behind()}"
        ) from None


async def _observe(world: World) -> None:
    while True:
        world.observe()
        await trio.sleep(0.05)


async def _judge(world: World, workload: Workload) -> None:
    check_linearizable(workload.history)
    with trio.fail_after(PEACE_S):
        async with world.client() as client:
            await client.opened()
            await client.submit(Put("last", b"word"))
            entry = await client.query(Get("count"))
            count = 0 if entry is None else int(entry.value)
            if not workload.counted <= count <= workload.counted + workload.maybe_counted:
                raise AssertionError(
                    f"the count is {count}, with {workload.counted} increments acknowledged and "
                    f"{workload.maybe_counted} of unknown outcome"
                )
            # If a holder left without releasing the lock, the lock becomes free when the holder's session expires.
            while True:
                info = await client.query(Info("lock"))
                if info.holder is None and not info.waiters:
                    break
                await trio.sleep(0.5)
        await world.wait_until(lambda: _agree(world), PEACE_S)
    world.observe()


def _agree(world: World) -> bool:
    replicas = [node.replica for node in world.nodes]
    applied = {replica.machine.applied_index for replica in replicas if replica is not None}
    return None not in replicas and len(applied) == 1
