"""Plays clients that die with several holds and waits, so that their cleanup takes several portions.

Their sessions have different TTLs and ages. The youngest have not acknowledged their grants, and the oldest have been
renewed several times. ``checkers.hold_tables`` judges the cleanup.
"""

from __future__ import annotations

from contextlib import suppress
from itertools import cycle
from random import Random
from typing import Any, Final

import trio

from tauraft.errors import TauraftError
from tauraft.fsm import Command
from tauraft.simulator.world import SimulatedClient, World
from tauraft_primitives.locks.messages import Acquire
from tauraft_primitives.rwlocks.messages import AcquireRw
from tauraft_primitives.semaphores.messages import AcquirePermits

EACH: Final = 3  # holds and waits of each kind, which is more than a small portion
AGES_IN_TTLS: Final = (0.05, 1.5, 0.5)


class Hoarder:
    def __init__(self, world: World, random: Random) -> None:
        self._world, self._random, self._ages = world, random, cycle(AGES_IN_TTLS)

    async def use_one_session(self) -> None:
        ttl_s = self._random.choice((2, 3, 4))
        async with self._world.client(ttl_s=ttl_s) as client, trio.open_nursery() as calls:
            with trio.move_on_after(ttl_s):
                await client.opened()
            for number in range(EACH):
                calls.start_soon(_ask, client, Acquire(f"{client.name}/{number}"))
                calls.start_soon(_ask, client, AcquireRw(f"hoarded/{number}", self._random.choice(("read", "write"))))
            for _ in range(2 * EACH):
                calls.start_soon(_ask, client, AcquirePermits("hoarded", EACH))
            await trio.sleep(next(self._ages) * ttl_s)
            client.kill()  # before the cancellation, which would withdraw the waits
            calls.cancel_scope.cancel()


async def _ask(client: SimulatedClient, command: Command[Any]) -> None:
    with suppress(TauraftError):
        await client.submit(command, 30, waits=True)
        if isinstance(command, Acquire):
            await trio.sleep(0.5)
            await client.submit(Acquire(f"{command.name}/later"), waits=True)  # this acknowledges the earlier grants
