"""Provides an operator who ends the delay of a lock during the faults, while a caller waits for that lock.

The delay is longer than any run. The waiter may therefore get the lock only after a break that is aimed at the delay,
and never after one that is aimed at the lost hold (SAFETY 72).
"""

from __future__ import annotations

from contextlib import suppress
from random import Random
from typing import Final

import trio

from tauraft import errors
from tauraft.facade.delegate import Delegate
from tauraft.keys import Rank
from tauraft_primitives.locks.messages import NO_HOLDER, Acquire, Break
from tests.simulator.chaos.workload import Workload

TTL_S: Final = 0.5
DELAY_S: Final = 3_600.0


async def end_a_delay(workload: Workload, random: Random) -> None:
    await trio.sleep(random.uniform(0.5, 3))
    gateways = [program.cluster for program in workload.programs if program.cluster is not None]
    if not gateways:
        return
    caller = Delegate(random.choice(gateways), "forgetful", Rank.CLIENT)
    operator = Delegate(random.choice(gateways), "operator", Rank.OPERATOR)
    # Each turn has its own lock, because a break of an earlier turn may still be on its way.
    name, may_be_granted = f"delayed-{random.getrandbits(48)}", False

    async def wait_for_the_lock(session: str) -> None:
        with suppress(errors.TauraftError):
            await caller.submit(Acquire(name, ttl=TTL_S, party=1), session=session, wait=3)
            if not may_be_granted:
                raise AssertionError("a lock was granted during its delay, which no operator had ended")

    with trio.move_on_after(6):
        async with trio.open_nursery() as nursery:
            with suppress(errors.TauraftError):
                session = (await caller.open_session(10)).credential
                grant = await caller.submit(Acquire(name, ttl=TTL_S, lock_delay=DELAY_S), session=session)
                nursery.start_soon(wait_for_the_lock, session)
                await trio.sleep(random.uniform(0.5, 2) * TTL_S)  # the break arrives before or after the hold is lost
                await operator.submit(Break(name, "the holder hangs", token=grant.token))
                await trio.sleep(TTL_S)
                may_be_granted = True
                await operator.submit(Break(name, "the holder is gone", token=random.choice((None, NO_HOLDER))))
