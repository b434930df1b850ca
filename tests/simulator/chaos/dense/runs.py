"""Plays one dense run, with the cluster, the faults and the checkers of the ordinary runs."""

from __future__ import annotations

import hashlib
from collections import Counter
from contextlib import AbstractContextManager
from dataclasses import replace
from random import Random
from typing import Final
from unittest.mock import patch

import trio

from tauraft.engine.bridge.calls import TrioMailbox, Waiter
from tauraft.facade.cluster import AsyncClient
from tauraft.simulator.world import SeedFailed, World, run_world
from tests.simulator.chaos.checkers.cluster_time import checking_cluster_time
from tests.simulator.chaos.checkers.invariants import check_simulated_replicas
from tests.simulator.chaos.checkers.linearizability import check_linearizable
from tests.simulator.chaos.dense.allowances import Allowances
from tests.simulator.chaos.dense.barriers import Barriers
from tests.simulator.chaos.dense.dead_letters import DeadLetters
from tests.simulator.chaos.dense.elections import Elections
from tests.simulator.chaos.dense.faults import DenseNemesis
from tests.simulator.chaos.dense.groups import Groups, Partitions
from tests.simulator.chaos.dense.leases import Leases
from tests.simulator.chaos.dense.locks import Locks, RwLocks, Semaphores
from tests.simulator.chaos.dense.lost_blocks import LostBlocks
from tests.simulator.chaos.dense.methods import required_methods
from tests.simulator.chaos.dense.once import Once
from tests.simulator.chaos.dense.order import Order
from tests.simulator.chaos.dense.queues import Queues
from tests.simulator.chaos.dense.reads import Reads
from tests.simulator.chaos.dense.scene import Scene, Subject, tolerating_faults
from tests.simulator.chaos.dense.ticks import Ticks
from tests.simulator.chaos.dense.watches import Watches
from tests.simulator.chaos.dense.windows import RateWindows
from tests.simulator.chaos.dense.znodes import Ephemerals
from tests.simulator.chaos.programs import Program, containing_background_work
from tests.simulator.chaos.reach import counting, never_reached
from tests.simulator.chaos.replay.logs import recording
from tests.simulator.chaos.replay.shadow import check_shadows
from tests.simulator.chaos.runs import ROUNDS, Outcome
from tests.simulator.chaos.scale import SMALL_SEGMENT_BYTES, mix_loading, portion_of, scaled_down

SUBJECTS: Final[dict[str, type[Subject]]] = {
    "locks": Locks,
    "rwlocks": RwLocks,
    "semaphores": Semaphores,
    "elections": Elections,
    "leases": Leases,
    "groups": Groups,
    "partitions": Partitions,
    "once": Once,
    "queues": Queues,
    "dead-letters": DeadLetters,
    "reads": Reads,
    "watches": Watches,
    "znodes": Ephemerals,
    "ticks": Ticks,
    "allowances": Allowances,
    "windows": RateWindows,
    "barriers": Barriers,
    "lost-blocks": LostBlocks,
    "order": Order,
}
PROGRAMS: Final = 4
TASKS: Final = 2  # in each program
SESSION_TTLS_S: Final = (2, 4, 4, 10)
CANCELLED_SHARE: Final = 0.15  # of the steps


def play_dense(seed: int, subject: str, *, rounds: int = ROUNDS) -> Outcome:
    """Play one seed of ``subject``. The outcome counts the completed steps, and the calls of each method.

    A failure raises ``SeedFailed``, whose message includes the command that replays the run.
    """
    found: list[Outcome] = []
    methods = required_methods(SUBJECTS[subject].handles)

    async def story(world: World) -> None:
        world.random.seed(f"{subject} of {seed}")  # otherwise all subjects would get the same faults
        found.append(await _Run(SUBJECTS[subject](Scene(world)), calls).play(rounds))

    check_simulated_replicas()
    try:
        with (
            scaled_down(Random(f"thresholds of {subject} {seed}"), portion=portion_of(seed)),
            containing_background_work(),
        ):
            with checking_cluster_time(), recording() as logs, counting(methods) as calls, _no_tiny_waits():
                run_world(seed, story)
            check_shadows(logs, seed, [])
    except SeedFailed as failed:
        command = f"python -m tests.simulator.chaos {seed} --dense {subject} --rounds {rounds}"
        raise SeedFailed(f"{failed}\nthe same run: {command}") from failed.__cause__
    return found[0]


def _no_tiny_waits() -> AbstractContextManager[object]:
    """Make a program's timed waits last at least a microsecond, as real ones do.

    A simulated clock counts whole nanoseconds. A loop that waits for a rounding error would never see it advance.
    """
    park_for = TrioMailbox.park_for

    async def park_longer(mailbox: TrioMailbox, waiter: Waiter, timeout: float | None) -> None:
        await park_for(mailbox, waiter, timeout and max(timeout, 1e-6))

    return patch.object(TrioMailbox, "park_for", park_longer)


class _Run:
    def __init__(self, subject: Subject, calls: Counter[str]) -> None:
        self._subject, self._scene, self._calls = subject, subject.scene, calls
        self._steps = 0  # how many steps have completed
        self._busy = 0  # how many tasks are in a step

    async def play(self, rounds: int) -> Outcome:
        subject, scene, world = self._subject, self._scene, self._scene.world
        world.timing = replace(world.timing, heartbeat_s=0.2)
        world.snapshot_commands = world.random.choice((40, 200, 1_000))
        if portion_of(world.seed):
            world.segment_bytes = SMALL_SEGMENT_BYTES
        mix_loading(world)
        nemesis = DenseNemesis(subject)
        world.start_all()
        await world.wait_for_leader()
        world.nursery.start_soon(self._observe)
        await subject.script()
        for _ in range(PROGRAMS):
            world.nursery.start_soon(self._employ, scene.fork())
        await nemesis.torment(2 * rounds)
        await nemesis.peace()
        await scene.require_none_left(self._uncalled, "these methods are neither called nor listed in NOT_CALLED")
        scene.workload.is_over = True
        await scene.require_none_left(self._waiting, "programs still wait after the last fault")
        await world.wait_for_leader()
        async with scene.actor() as judge:
            await subject.judge(judge.cluster)
        await trio.sleep(0.1)  # a failed check raises in a task of its own
        check_linearizable(scene.workload.history)
        trace = hashlib.sha256(repr((self._steps, nemesis.done, trio.current_time())).encode()).hexdigest()
        return Outcome(self._steps, 0, scene.workload.checks.holds, tuple(nemesis.done), trace, dict(self._calls))

    async def _uncalled(self) -> list[str]:
        names = [one.name for one in required_methods(self._subject.handles)]
        return never_reached(names, [self._calls])

    async def _waiting(self) -> int:
        return self._busy

    async def _observe(self) -> None:
        while True:
            self._scene.world.observe()
            self._subject.observe()
            await trio.sleep(0.2)

    async def _employ(self, random: Random) -> None:
        """Run one program after another, each until it dies."""
        programs = self._scene.workload.programs
        while True:
            programs.append(program := Program(self._scene.world, random, SESSION_TTLS_S))
            await program.run(self._main, self._subject.prepare)
            programs.remove(program)
            await trio.sleep(0.2)

    async def _main(self, cluster: AsyncClient, random: Random) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._inspect, cluster)
            for _ in range(TASKS):
                nursery.start_soon(self._repeat_steps, cluster, Random(random.getrandbits(64)))

    async def _repeat_steps(self, cluster: AsyncClient, random: Random) -> None:
        while not self._scene.workload.is_over:
            await self._step(cluster, random)
            await trio.sleep(random.uniform(0.002, self._subject.think_s))

    async def _step(self, cluster: AsyncClient, random: Random) -> None:
        self._busy += 1
        try:
            with trio.CancelScope() as scope, tolerating_faults():
                if random.random() < CANCELLED_SHARE:
                    scope.deadline = trio.current_time() + random.choice((0.005, 0.2)) * random.random()
                await self._subject.step(cluster, random)
                self._steps += 1
        finally:
            self._busy -= 1

    async def _inspect(self, cluster: AsyncClient) -> None:
        while True:
            with tolerating_faults():
                await self._subject.inspect(cluster)
            await trio.sleep(0.5)
