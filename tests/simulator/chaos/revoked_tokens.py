"""Provides an API token that an operator revokes during the faults, and that is then tried at every gateway.

Once the operator has the answer, no command and no linearizable query of that token may succeed (SAFETY 75).
"""

from __future__ import annotations

from contextlib import suppress
from random import Random

import trio

from tauraft import errors
from tauraft.facade.api_tokens.terms import Bearer, split_token
from tauraft.facade.cluster import AsyncClient
from tauraft.facade.delegate import Delegate
from tauraft.http.tokens import make_token
from tauraft.keys import Key, Rank
from tauraft_primitives.counters.messages import Add, Count
from tests.simulator.chaos.workload import Workload

COUNTER = "of-tokens"


async def revoke_a_token(workload: Workload, random: Random) -> None:
    await trio.sleep(random.uniform(0.5, 4))
    token = make_token(Key(Rank.MEMBER, bytes(32)), Bearer(Rank.CLIENT, "leaked", random.randrange(10**11, 10**12)))
    parts = split_token(token)
    assert parts is not None
    is_revoked = False
    for gateway in _gateways(workload, random)[:1]:
        await _is_accepted(gateway, parts[0], random)
        with trio.move_on_after(3), suppress(errors.TauraftError):
            # ``revoke_token`` would read a key from the real disk, to verify the token's signature.
            await gateway._caller.call("revoke_api_token", {"token_id": parts[0].token_id}, None)
            is_revoked = True
    for gateway in _gateways(workload, random) if is_revoked else ():
        if not workload.is_over and await _is_accepted(gateway, parts[0], random):
            raise AssertionError("the cluster accepted an API token after its revocation")


def _gateways(workload: Workload, random: Random) -> list[AsyncClient]:
    gateways = [program.cluster for program in workload.programs if program.cluster is not None]
    return random.sample(gateways, len(gateways))


async def _is_accepted(gateway: AsyncClient, bearer: Bearer, random: Random) -> bool:
    caller = Delegate(gateway, bearer.name, bearer.rank, token_id=bearer.token_id)
    with trio.move_on_after(3), suppress(errors.TauraftError):
        await (caller.submit(Add(COUNTER, 1)) if random.random() < 0.5 else caller.query(Count(COUNTER)))
        return True
    return False
