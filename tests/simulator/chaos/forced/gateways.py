"""Provides the steps of operators and other callers that reach the cluster through a gateway."""

from __future__ import annotations

from contextlib import suppress

import trio

from tauraft import errors
from tauraft.facade.api_tokens.terms import Bearer, split_token
from tauraft.facade.delegate import Delegate
from tauraft.http.tokens import make_token
from tauraft.keys import Key, Rank
from tauraft.protocol.operators import RevokeSession
from tauraft_primitives.counters.messages import Add
from tauraft_primitives.locks.messages import Acquire, Info
from tests.simulator.chaos.forced.script import Stage, forces
from tests.simulator.chaos.holders import LOCK
from tests.simulator.chaos.lock_delays import end_a_delay
from tests.simulator.chaos.name_shares import IDS_PER_SESSION, SHARE, GreedyCaller


@forces("delegated request run", "retry answered by its request id")
async def repeat_a_request(stage: Stage) -> None:
    async with stage.program() as (_, gateway):
        caller = Delegate(gateway, "web", Rank.CLIENT)
        assert [await caller.submit(Add("repeated", 1), request_id="twice") for _ in range(2)] == [1, 1]


@forces("detached session opened", "place in line resumed")
async def poll_for_a_lock(stage: Stage) -> None:
    async with stage.program() as (_, gateway), gateway.lock("polled"):
        caller = Delegate(gateway, "web", Rank.CLIENT)
        session = (await caller.open_session(5)).credential
        for _ in range(2):
            with suppress(errors.WaitTimeout):
                await caller.submit(Acquire("polled"), session=session, wait=0.5)


@forces("session revoked by an operator")
async def revoke_the_holders_session(stage: Stage) -> None:
    async with stage.program() as (_, gateway):
        operator = Delegate(gateway, "operator", Rank.OPERATOR)
        while (holder := (await operator.query(Info(LOCK))).holder) is None:
            await trio.sleep(0.1)
        stage.nemesis.workloads[0].revoked.add(holder.session)
        await operator.submit(RevokeSession(holder.session))


@forces("command of a revoked API token refused")
async def use_a_revoked_token(stage: Stage) -> None:
    parts = split_token(make_token(Key(Rank.MEMBER, bytes(32)), Bearer(Rank.CLIENT, "leaked", 10**11)))
    assert parts is not None
    async with stage.program() as (_, gateway):
        caller = Delegate(gateway, "leaked", Rank.CLIENT, token_id=parts[0].token_id)
        await gateway._caller.call("revoke_api_token", {"token_id": parts[0].token_id}, None)
        with suppress(errors.TauraftError):
            await caller.submit(Add("of-tokens", 1))
            raise AssertionError("the cluster accepted an API token after its revocation")


@forces("lock delay ended by an operator")
async def break_a_delay(stage: Stage) -> None:
    await end_a_delay(stage.nemesis.workloads[0], stage.random)


@forces("request id refused for its token name")
async def use_up_a_share(stage: Stage) -> None:
    caller = GreedyCaller(stage.nemesis.workloads[0], stage.random)
    for _ in range(SHARE // IDS_PER_SESSION + 1):
        await caller.use_one_session()
