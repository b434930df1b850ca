"""Defines forced plans and their steps, and runs a script. A step fails unless it reaches its mechanisms."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from functools import wraps
from random import Random
from typing import Any, Final, TypeAlias

import trio

from tauraft.facade.cluster import AsyncClient
from tauraft.records import dataclass
from tauraft.server.state_machine import Machine
from tauraft.simulator.world import SimulatedClient, SimulatedNode
from tests.simulator.chaos.faults import Nemesis
from tests.simulator.chaos.migrations.rollouts import Rollouts
from tests.simulator.chaos.plans import Plan
from tests.simulator.chaos.programs import SESSION_TTLS_S, Program

Action: TypeAlias = Callable[["Stage"], Awaitable[None]]
STEP_TIMEOUT_S: Final = 120.0
REACH_TIMEOUT_S: Final = 40.0  # longer than a hold-off
LONG_TTL_S: Final = max(SESSION_TTLS_S)


@dataclass(frozen=True, slots=True)
class Step:
    action: Action
    forces: tuple[str, ...]


def forces(*mechanisms: str) -> Callable[[Action], Step]:
    """Turn a function into a step, which must reach each of ``mechanisms`` while it runs or soon afterwards."""
    return lambda action: Step(action, mechanisms)


def without_workload(action: Action) -> Action:
    """Stop the usual clients during a step that makes its own checks. This saves most of the step's CPU time."""

    @wraps(action)
    async def run(stage: Stage) -> None:
        with stage.nemesis.workloads[0].idle("no client"):
            await action(stage)

    return run


@dataclass(frozen=True, slots=True)
class ForcedPlan:
    """The options and the script of a run.

    Attributes:
        after_restore: The script for the new cluster, if ``plan`` has a restore or a recovery.
        also_forces: The mechanisms that the run reaches outside of its steps, for example in the restore.
        plugins: The state machines that the steps need in addition to the usual ones.
    """

    name: str
    plan: Plan
    steps: tuple[Step, ...]
    after_restore: tuple[Step, ...] = ()
    also_forces: tuple[str, ...] = ()
    plugins: tuple[object, ...] = ()

    @property
    def forces(self) -> tuple[str, ...]:
        return (*(name for step in (*self.steps, *self.after_restore) for name in step.forces), *self.also_forces)


class Stage:
    """Gives steps access to a run. ``counts`` is the run's live count of each mechanism."""

    def __init__(self, nemesis: Nemesis, rollouts: Rollouts | None, counts: Counter[str]) -> None:
        self.nemesis, self.world, self.rollouts = nemesis, nemesis.world, rollouts
        self.random = Random(f"script of {self.world.seed}")
        self._counts, self._before = counts, Counter[str]()
        self._step: Step

    async def run(self, steps: Sequence[Step]) -> None:
        """Run each step on a cluster whose members are all up and follow one leader."""
        for step in steps:
            await self.settled()
            self._step, self._before = step, self._counts.copy()
            self.nemesis.done.append(f"{trio.current_time():.2f} {step.action.__name__}")
            with trio.fail_after(STEP_TIMEOUT_S):
                await step.action(self)
            await self.reached()

    async def reached(self, *mechanisms: str) -> None:
        """Wait until ``mechanisms`` have been reached since the step began. The default is all that it forces."""

        def missing() -> list[str]:
            return [name for name in mechanisms or self._step.forces if self._counts[name] == self._before[name]]

        try:
            await self.world.wait_until(lambda: not missing(), REACH_TIMEOUT_S)
        except trio.TooSlowError:
            raise AssertionError(f"the step {self._step.action.__name__} did not reach {missing()}") from None

    async def settled(self) -> None:
        """Wait until every member has applied an entry of the leader's term."""

        def is_settled() -> bool:
            terms = {node.replica and node.replica.machine.applied_term for node in self.world.nodes}
            leader = self.world.leader
            return leader is not None and leader.replica is not None and terms == {leader.replica.raft.term}

        await self.world.wait_until(is_settled)

    @property
    def leader(self) -> SimulatedNode:
        assert self.world.leader is not None
        return self.world.leader

    @property
    def followers(self) -> list[SimulatedNode]:
        return [node for node in self.world.nodes if node is not self.leader]

    @property
    def machine(self) -> Machine:
        """The machine that has applied the most entries."""
        machines = [node.replica.machine for node in self.world.nodes if node.replica is not None]
        return max(machines, key=lambda machine: machine.applied_index)

    def isolate(self, name: str) -> None:
        """Cut a member or a client off from all other members."""
        self.world.network.partition([name], [node.peer_id for node in self.world.nodes if node.peer_id != name])

    async def elect(self, node: SimulatedNode) -> None:
        while self.world.leader is not node:
            await self.nemesis._transfer(node.peer_id)
            await trio.sleep(0.02)

    @asynccontextmanager
    async def client(self, ttl_s: float = LONG_TTL_S, **options: Any) -> AsyncIterator[SimulatedClient]:
        """Run a client with an open session. It follows the leader, unless ``options`` give it a host or a home."""
        async with self.world.client(ttl_s=ttl_s, has_choice=True, **options) as client:
            await client.opened()
            yield client

    @asynccontextmanager
    async def program(
        self,
        prepare: Callable[[AsyncClient], None] | None = None,
        *,
        ttl_s: float = LONG_TTL_S,
        host: SimulatedNode | None = None,
        home: SimulatedNode | None = None,
    ) -> AsyncIterator[tuple[Program, AsyncClient]]:
        """Run a program in a process of its own or inside ``home``, and kill it when the block ends."""
        route = self.world.client(has_choice=home is None, host=host, home=home)
        program = Program(self.world, Random(self.random.getrandbits(64)), [ttl_s], route)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(program.run, lambda cluster, random: trio.sleep_forever(), prepare)
            await self.world.wait_until(lambda: program.is_alive)
            assert program.cluster is not None
            yield program, program.cluster
            program.kill()
