"""Provides the outages and the steps of the wall clock. An event returns when its cause is gone.

The events stay within the limits of SAFETY 123: a member that has heard no leader since its start cannot tell a step
from a stop, so none is elected just after a step.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from random import Random
from typing import Final

import trio

from tauraft.simulator.world import SimulatedNode, World
from tests.simulator.chaos.outages.timeline import Timeline

HOUR_S: Final = 3_600
OUTAGES: Final = ("stop", "sleep", "freeze", "lose_quorum", "split")
STEPS: Final = ("step_forward", "step_back", "step_while_split")


class Events:
    """Injects the events into one world. ``done`` lists them."""

    def __init__(self, world: World, timeline: Timeline, random: Random) -> None:
        self._world, self._timeline, self._random = world, timeline, random
        self.done: list[str] = []
        self._needs_all = False  # whether the wall clock would be wrong without one of the members

    def break_a_clock(self) -> None:
        """Set one member's wall clock far off. If it is behind, it takes two others to outvote it."""
        node, error_s = self._random.choice(self._world.nodes), self._random.choice((-100, -100, -1, 1, 100)) * HOUR_S
        self._note(f"the clock of {node.peer_id} is off by {error_s} s")
        self._timeline.break_clock(node.clock, error_s)
        self._needs_all = error_s < 0 and len(self._world.nodes) == 3

    async def inject(self, name: str) -> None:
        self._note(name)
        event: Callable[[], Awaitable[None]] = getattr(self, f"_{name}")
        await event()

    async def follow_up(self, name: str) -> None:
        """Perhaps strike again while the cluster recovers from the event ``name``."""
        random, world = self._random, self._world
        if random.random() < 0.4 or self._needs_all or (name in STEPS and len(world.nodes) == 1):
            return
        if random.random() < 0.8:
            with trio.fail_after(30):
                while world.leader is None:
                    await trio.sleep(0.002)
        await trio.sleep(random.uniform(0, random.choice((0.001, 0.01, 0.05, 0.4))))
        if name in OUTAGES and random.random() < 0.3:
            await self.inject(random.choice(OUTAGES))
        elif (leader := world.leader) is not None:
            self._note(f"leader {leader.peer_id} dies")
            await self._take_down(leader)
            if name in STEPS:
                await world.wait_for_leader()
            await trio.sleep(random.uniform(0, 1))
            leader.start()

    # Outages.

    async def _stop(self) -> None:
        """Stop all members. A minority may return later than the others."""
        nodes = self._shuffled()
        for node in nodes:
            await self._take_down(node)
        self._skip(is_asleep=False)
        for node in nodes[len(nodes) // 2 :]:
            node.start()
        await trio.sleep(0 if self._needs_all else self._random.choice((0, 0, 2)))
        for node in nodes[: len(nodes) // 2]:
            node.start()

    async def _sleep(self) -> None:
        """Suspend all machines. They wake up in the same term, because their monotonic clocks have stood still."""
        self._skip(is_asleep=True)

    async def _freeze(self) -> None:
        """Stop all processes with SIGSTOP."""
        for node in self._world.nodes:
            node.pause()
        await trio.sleep(0.3)
        self._skip(is_asleep=False)
        for node in self._shuffled():
            node.resume()

    async def _lose_quorum(self) -> None:
        """Stop a bare majority, which may include the leader."""
        lost = self._shuffled()[len(self._world.nodes) // 2 :]
        for node in lost:
            await self._take_down(node)
        await trio.sleep(self._random.uniform(0.1, 2.5))
        self._skip(is_asleep=False)
        for node in lost:
            node.start()

    async def _split(self) -> None:
        """Cut all members off from each other."""
        await self._isolate_all()
        self._skip(is_asleep=False)
        self._world.network.heal()

    # Steps of the wall clocks in a running cluster.

    async def _step_forward(self) -> None:
        self._step(self._random.choice((5, 2 * HOUR_S, 60 * HOUR_S)))

    async def _step_back(self) -> None:
        self._step(-self._random.choice((3, 100, 2 * HOUR_S, 60 * HOUR_S)))

    async def _step_while_split(self) -> None:
        await self._isolate_all()
        await self._step_forward()
        self._world.network.heal()

    async def _isolate_all(self) -> None:
        self._world.network.partition(*[[node.peer_id] for node in self._world.nodes])
        await trio.sleep(self._random.uniform(0.1, 2.5))

    async def _take_down(self, node: SimulatedNode) -> None:
        await self._random.choice((node.kill, node.cut_power))()

    def _shuffled(self) -> list[SimulatedNode]:
        return self._random.sample(self._world.nodes, len(self._world.nodes))

    def _skip(self, *, is_asleep: bool) -> None:
        length_s = self._random.choice((20, 2 * HOUR_S, 12 * HOUR_S, 60 * HOUR_S)) * self._random.uniform(1, 1.5)
        self._note(f"{length_s:.0f} s pass")
        self._timeline.skip(length_s, is_asleep=is_asleep, with_programs=self._random.random() < 0.3)

    def _step(self, size_s: float) -> None:
        self._note(f"by {size_s} s")
        self._timeline.step(size_s)

    def _note(self, what: str) -> None:
        self.done.append(f"{trio.current_time():.3f} {what}")
