"""Adds frequent faults of single programs to those of the ordinary runs."""

from __future__ import annotations

import trio

from tests.simulator.chaos.dense.scene import Subject
from tests.simulator.chaos.faults import Nemesis
from tests.simulator.chaos.revocations import end_a_session
from tests.simulator.chaos.tally import Release


class DenseNemesis(Nemesis):
    """A nemesis whose members all run the same release."""

    def __init__(self, subject: Subject) -> None:
        self._scene = scene = subject.scene
        releases = [Release(subject.plugins, subject.level)]
        super().__init__(scene.world, scene.fork(), releases=releases, favourites=subject.favourite_faults)
        self.workloads = [scene.workload]
        spared = subject.spared_faults
        self._lanes = [[one for one in lane if one.__name__.strip("_") not in spared] for lane in self._lanes]

    async def torment(self, rounds: int) -> None:
        """Inject ``rounds`` rounds of the ordinary faults, and meanwhile strike one program after another."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._strike_programs)
            await super().torment(rounds)
            nursery.cancel_scope.cancel()

    async def _strike_programs(self) -> None:
        faults = [self._kill_client, self._pause_program, self._cut_off_program, self._end_session]
        while True:
            await self._inject(self._random.choice(faults + [self._delay_answers] * 3), 0.1)

    async def _delay_answers(self) -> None:
        if (program := self._outside_program()) is not None:
            with self._scene.slow_answers(program.name, self._random.uniform(0.1, 0.7)):
                await trio.sleep(1 + self._pause())

    async def _end_session(self) -> None:
        await end_a_session(self._scene.workload, self._random)
