"""Provides a plugin whose query returns the cluster time, and a job that checks that reads never see it go back.

Any plugin may compare a row's deadline with the time of a query. If a linearizable read could see an earlier time than
one that finished before it began, such a row would expire and then return (SAFETY 52).
"""

from __future__ import annotations

from contextlib import suppress
from random import Random
from typing import Final

import trio

from tauraft.errors import TauraftError
from tauraft.fsm import FSM, Query, QueryContext, answers
from tauraft.records import dataclass
from tauraft.simulator.world import SimulatedClient
from tests.simulator.chaos.workload import THINK_S, Workload

NAME: Final = "simulator.stopwatch"


@dataclass(frozen=True, slots=True)
class ReadTime(Query[int], fsm=NAME):
    """Returns the cluster time."""


class Stopwatch(FSM, name=NAME, version=1):
    @answers(ReadTime)
    def read_time(self, query: ReadTime, context: QueryContext) -> int:
        return context.now_ns


class TimeReaders:
    def __init__(self, workload: Workload) -> None:
        self._workload = workload
        self._latest_ns = 0  # the latest time that a finished read has seen

    async def read_the_time(self, client: SimulatedClient, random: Random) -> None:
        while not self._workload.is_over and not client.is_lost:
            before_ns = self._latest_ns
            with suppress(TauraftError):
                now_ns = await client.query(ReadTime(), 3)
                if now_ns < before_ns:
                    raise AssertionError(f"a read saw a time {before_ns - now_ns} ns before that of an earlier read")
                self._latest_ns = max(self._latest_ns, now_ns)
            await trio.sleep(random.uniform(0, 2 * THINK_S))
