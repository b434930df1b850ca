"""Tests that whatever a session sends after a cancelled wait takes effect after that wait's withdrawal.

A real session talks to a real command service and state machine, on a mock clock. The replica loses the withdrawal, so
it is confirmed only when the service proposes it again. Covers: SAFETY 4.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio

from tauraft import errors
from tauraft.client.order import Order
from tauraft.client.requests import Requests
from tauraft.client.waiters import NEVER, Request, Submission
from tauraft.fsm.codecs.payloads import encode_message
from tauraft.protocol import Ask
from tauraft.server.service.pending_commands import RETRY_NS
from tests.client.reordering_session import Shop
from tests.client.seats import GAVE_UP, Book, Outcomes, WaitForEver
from tests.server.service.connected_session import Result
from tests.server.service.memory_replica import S


@asynccontextmanager
async def after_a_lost_withdrawal() -> AsyncIterator[Shop]:
    shop = Shop(None)
    async with trio.open_nursery() as nursery:
        for task in (shop.replica.run, shop.service.run, shop.connector.run):
            nursery.start_soon(task)
        booked = await shop.answered(1)
        shop.replica.lose_proposals = 1
        shop.session.abandon(booked.submission)
        await trio.sleep(0.01)
        assert shop.seats == {1: ""}
        yield shop
        nursery.cancel_scope.cancel()


@pytest.mark.virtual_clock
async def test_a_command_takes_effect_after_an_earlier_cancellation() -> None:
    async with after_a_lost_withdrawal() as shop:
        await shop.do(Book(2))
        assert shop.seats == {1: GAVE_UP, 2: ""}


@pytest.mark.virtual_clock
async def test_a_query_that_is_not_stale_sees_an_earlier_cancellation() -> None:
    async with after_a_lost_withdrawal() as shop:
        for consistency, cause in (("stale", ""), ("linearizable", GAVE_UP)):
            read = Result()
            shop.session.ask(encode_message(Outcomes()), consistency=consistency, timeout_ns=9 * S, done=read.done)
            assert await read.value() == [[1, cause]]


@pytest.mark.virtual_clock
async def test_a_renewal_does_not_wait_for_a_cancellation() -> None:
    async with after_a_lost_withdrawal() as shop:
        renewal = Result()
        shop.session.submit(
            encode_message(Book(2)),
            waits=False,
            timeout_ns=S,
            plain_timeout_ns=0,
            done=renewal.done,
            is_upkeep=True,
        )
        await renewal.value()
        assert shop.seats == {1: "", 2: ""}


@pytest.mark.virtual_clock
async def test_a_wait_whose_timeout_expires_while_it_is_held_back_ends_as_a_timeout() -> None:
    async with after_a_lost_withdrawal() as shop:
        with pytest.raises(errors.WaitTimeout):
            await shop.do(WaitForEver(), timeout=RETRY_NS / S - 0.5)


@pytest.mark.virtual_clock
async def test_a_command_that_is_held_back_for_too_long_has_no_effect() -> None:
    async with after_a_lost_withdrawal() as shop:
        with pytest.raises(errors.Unavailable) as raised:
            await shop.do(Book(2), timeout=0.1)
        await trio.sleep(5)
        assert (raised.value.outcome, shop.seats) == ("not-applied", {1: GAVE_UP})


@pytest.mark.virtual_clock
async def test_closing_sends_the_held_back_commands_that_no_caller_waits_for() -> None:
    async with after_a_lost_withdrawal() as shop:
        shop.session.submit(
            encode_message(Book(2)), waits=False, timeout_ns=NEVER // 2, plain_timeout_ns=0, done=Result().done,
            is_unwatched=True,
        )  # fmt: skip
        proposed: list[bytes] = []
        propose = shop.replica.propose
        shop.replica.propose = lambda items: proposed.extend(item.payload for item in items) or propose(items)
        await shop.close()
        assert encode_message(Book(2)) in proposed


def test_a_query_does_not_wait_for_commands_that_came_after_it() -> None:
    sent: list[Ask] = []

    class Link:
        send = sent.append

    order = Order()
    requests = Requests(lambda: False, order.must_wait)
    requests.link_up(Link())  # type: ignore[arg-type]
    before, later = (Submission(b"", False, 0, NEVER, None) for _ in range(2))
    order.add(before)
    request = Request(1, lambda: Ask(1, "linearizable", b"", 0, 0), True, True, NEVER, Result().done)
    request.after = order.newest
    requests.add(request)
    order.add(later)
    assert not sent
    order.remove(before)
    requests.send_held()
    assert len(sent) == 1
