"""Tests that the service passes renewals on while it refuses or delays other commands."""

from __future__ import annotations

from hashlib import sha256

import pytest
import trio

from tauraft import errors
from tauraft.fsm.codecs.payloads import encode_message
from tauraft.limits import SECOND_NS
from tauraft.protocol import Attach, Failed, Open, Opened, Submit
from tauraft.protocol.order import RENEWAL_NS
from tauraft.server.replica import is_renewal
from tauraft.server.service import pending_commands
from tests.server.service.connected_session import Result, World, attached, world
from tests.server.service.memory_replica import Add, Take
from tests.server.service.recording_client import Heard

pytestmark = pytest.mark.virtual_clock
RENEWAL = encode_message(Add("renewals"))


def renew(here: World) -> Result:
    result = Result()
    here.session.submit(
        RENEWAL, waits=False, timeout_ns=None, plain_timeout_ns=SECOND_NS, done=result.done, is_upkeep=True
    )
    return result


async def test_a_client_that_has_used_its_share_can_still_renew(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pending_commands, "MAX_PENDING", 10)
    async with world() as here:
        await attached(here)
        writes = [here.begin(Add("writes")) for _ in range(10)]
        assert await renew(here).value() == 1
        assert isinstance(writes[-1].error, errors.Overloaded)


async def test_renewals_beyond_their_quota_are_refused_until_others_are_answered(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(pending_commands, "RENEWAL_RESERVE_BYTES", 2 * len(RENEWAL))
    async with world() as here:
        await attached(here)
        first, second = renew(here), renew(here)
        assert await first.value() == 1
        assert isinstance(second.error, errors.Overloaded)
        assert await renew(here).value() == 2


async def test_a_renewal_is_answered_although_the_writes_in_its_batch_do_not_fit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with world() as here:
        await attached(here)
        propose = here.replica.propose

        def propose_to_full_queue(items):
            propose(list(filter(is_renewal, items)))
            return [item for item in items if not is_renewal(item)]

        monkeypatch.setattr(here.replica, "propose", propose_to_full_queue)
        here.begin(Add("writes"))
        assert await renew(here).value() == 1


async def test_a_client_that_floods_renewals_gets_only_half_of_their_quota(monkeypatch: pytest.MonkeyPatch) -> None:
    """Any command can be marked as a renewal, including one that waits for a lock and so is never answered."""
    monkeypatch.setattr(pending_commands, "MAX_PENDING", 20)
    async with world() as here:
        await attached(here)
        await here.do(Take("lock"))
        greedy = Heard()
        link = here.service.connect_local(greedy)
        link.send(Open(b"greedy", sha256(b"secret").digest(), 10 * SECOND_NS))
        await trio.sleep(0.1)
        (session,) = [message.session for message in greedy.messages if isinstance(message, Opened)]
        link.send(Attach(session, b"secret", 0))
        for sequence in range(1, 101):
            link.send(Submit(session, sequence, 1, RENEWAL_NS, encode_message(Take("lock"))))
        await trio.sleep(1)
        assert sum(isinstance(message, Failed) for message in greedy.messages) == 90
        assert await renew(here).value() == 1
