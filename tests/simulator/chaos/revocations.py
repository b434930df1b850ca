"""Provides an operator who ends other callers' sessions during the faults, most often that of the lock's holder.

``checkers.exclusion.OneChecks`` notices if the lock passes on while the holder still relies on it (SAFETY 71).
"""

from __future__ import annotations

from contextlib import suppress
from random import Random

import trio

from tauraft import errors
from tauraft.facade.delegate import Delegate
from tauraft.keys import Rank
from tauraft.protocol.operators import ListSessions, RevokeSession
from tauraft_primitives.locks.messages import Info
from tests.simulator.chaos.holders import LOCK
from tests.simulator.chaos.workload import Workload


async def end_a_session(workload: Workload, random: Random) -> None:
    await trio.sleep(random.uniform(0.5, 4))
    gateways = [program.cluster for program in workload.programs if program.cluster is not None]
    if not gateways:
        return
    operator = Delegate(random.choice(gateways), "operator", Rank.OPERATOR)
    with trio.move_on_after(3), suppress(errors.TauraftError):
        holder = (await operator.query(Info(LOCK))).holder
        listed = (await operator.query(ListSessions(0, 100))).sessions
        victim = holder.session if holder is not None and random.random() < 0.7 else random.choice(listed).id
        if any(session.id == victim and session.label in workload.spared for session in listed):
            return  # that program checks that a freeze alone costs it nothing
        workload.revoked.add(victim)
        await operator.submit(RevokeSession(victim))
