"""Provides a gateway's caller that sends request ids in several sessions until its token name has used up its share.

However many sessions the name uses, the cluster must keep a quarter of the request ids for other names (SAFETY 73).
``scale.py`` lowers the number of ids for these runs.
"""

from __future__ import annotations

from contextlib import suppress
from random import Random
from typing import Final

import trio

from tauraft import errors
from tauraft.facade.delegate import Delegate
from tauraft.keys import Rank
from tauraft.limits import NAME_SHARE_FACTOR, REQUEST_ID_NS, SECOND_NS
from tauraft_primitives.counters.messages import Add
from tests.simulator.chaos.scale import FEW_REQUEST_IDS
from tests.simulator.chaos.workload import Workload

SHARE: Final = FEW_REQUEST_IDS * NAME_SHARE_FACTOR // (NAME_SHARE_FACTOR + 1)
IDS_PER_SESSION: Final = 30  # few enough that the name's limit is reached before that of a session
REMEMBERED_S: Final = 0.8 * REQUEST_ID_NS / SECOND_NS  # with a margin for the drift of the cluster's clock


class GreedyCaller:
    """Sends bursts of requests with new ids, and fails if the cluster accepts more than one name's share of them."""

    def __init__(self, workload: Workload, random: Random) -> None:
        self._workload, self._random = workload, random
        self._sent_s: list[float] = []  # when each accepted request was sent

    async def use_one_session(self) -> None:
        await trio.sleep(self._random.uniform(0.5, 2))
        gateways = [program.cluster for program in self._workload.programs if program.cluster is not None]
        if not gateways:
            return
        caller = Delegate(self._random.choice(gateways), "greedy", Rank.CLIENT)
        with trio.move_on_after(5), suppress(errors.TauraftError):
            session = (await caller.open_session(5)).credential
            for _ in range(IDS_PER_SESSION):
                sent_s = trio.current_time()
                await caller.submit(Add("of-greedy", 1), session=session, request_id=self._random.randbytes(8).hex())
                self._note_accepted(sent_s)

    def _note_accepted(self, sent_s: float) -> None:
        self._sent_s.append(sent_s)
        stored = sum(one > trio.current_time() - REMEMBERED_S for one in self._sent_s)
        if stored > SHARE:
            raise AssertionError(f"one token name has stored {stored} request ids, but its share is {SHARE}")
