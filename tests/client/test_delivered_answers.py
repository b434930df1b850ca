"""Tests that an answer is never withdrawn once its caller has taken it, and always if the caller has abandoned it.

A real session talks to a real command service and state machine, on a mock clock. Covers: SAFETY 4.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest
import trio

from tauraft import errors
from tauraft.client.acknowledging import FEW_OUTSTANDING
from tauraft.client.waiters import NEVER
from tauraft.fsm.codecs.payloads import encode_answer, encode_message
from tauraft.limits import MAX_OUTSTANDING
from tauraft.protocol import system
from tauraft.protocol.acknowledged import ACKNOWLEDGEMENT, ACKNOWLEDGEMENT_ANSWER
from tauraft.server.replica import Suspension
from tauraft.testing import SimulatedCluster
from tests.async_tests import async_fixture, run_on_virtual_clock
from tests.client.reordering_session import Shop
from tests.client.seats import GAVE_UP, SESSION_ENDED, Book, BookNow, Note, Outcomes, Seats, WaitForEver
from tests.server.service.connected_session import Result

WAITS = pytest.mark.parametrize("waits", [0, 1, FEW_OUTSTANDING + 1])


@asynccontextmanager
async def running_shop(waits: int = 0, break_at: int | None = None) -> AsyncIterator[Shop]:
    """Run a session that has ``waits`` pending waits, and whose link breaks at message number ``break_at``."""
    shop = Shop(break_at)
    with trio.fail_after(3_600):
        async with trio.open_nursery() as nursery:
            for task in (shop.replica.run, shop.service.run, shop.connector.run):
                nursery.start_soon(task)
            for _ in range(waits):
                shop.begin(WaitForEver(), waits=True)
            yield shop
            nursery.cancel_scope.cancel()


@async_fixture
async def shop() -> AsyncIterator[Shop]:
    async with running_shop() as shop:
        yield shop


def play(story: Callable[[Shop], Awaitable[None]], waits: int = 0, break_at: int | None = None) -> Shop:
    """Run ``story`` in an event loop of its own, so that a test can repeat it with each message lost in turn."""

    async def main() -> Shop:
        async with running_shop(waits, break_at) as shop:
            await story(shop)
        return shop

    return run_on_virtual_clock(main)


@WAITS
def test_close_undoes_only_commands_whose_caller_gave_up_even_if_a_message_is_lost(waits: int) -> None:
    async def story(shop: Shop) -> None:
        await shop.do(Book(1))
        abandoned = await shop.answered(2)
        await shop.do(Book(3))
        shop.session.abandon(abandoned.submission)
        await shop.close()
        assert shop.seats == {1: "", 2: GAVE_UP, 3: ""}

    for break_at in range(play(story, waits).dialer.passed):
        play(story, waits, break_at)


@pytest.mark.slow
@WAITS
def test_an_idle_client_acknowledges_within_a_second_whichever_message_is_lost(waits: int) -> None:
    counts = []

    async def story(shop: Shop) -> None:
        for seat in range(3):
            await shop.do(Book(seat))
        await trio.sleep(1)
        counts.append(shop.dialer.passed)
        shop.dialer.break_at = None
        await shop.kill()
        assert shop.seats == dict.fromkeys(range(3), "")

    play(story, waits)
    for break_at in range(counts[0]):
        play(story, waits, break_at)


@pytest.mark.parametrize("waits", [0, 1, FEW_OUTSTANDING - 1])
def test_pending_waits_do_not_keep_a_command_from_acknowledging_the_earlier_ones(waits: int) -> None:
    async def story(shop: Shop) -> None:
        for seat in range(3):
            await shop.do(Book(seat))
        await shop.kill()
        assert shop.seats == {0: "", 1: "", 2: SESSION_ENDED}

    play(story, waits)


@pytest.mark.parametrize("end", [Shop.close, Shop.kill])
@pytest.mark.virtual_clock
async def test_the_answer_of_a_command_that_never_waits_is_acknowledged_too(
    shop: Shop, end: Callable[[Shop], Awaitable[None]]
) -> None:
    await shop.do(BookNow(1), waits=False)
    await trio.sleep(1 if end is Shop.kill else 0)
    await end(shop)
    assert shop.seats == {1: ""}


@pytest.mark.parametrize(("action", "outcome"), [("taken", ""), ("abandon", GAVE_UP), (None, SESSION_ENDED)])
@pytest.mark.virtual_clock
async def test_close_waits_briefly_for_a_caller_whose_answer_has_arrived(
    shop: Shop, action: str | None, outcome: str
) -> None:
    result = await shop.answered(1)
    with trio.fail_after(1):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(shop.close)
            await trio.sleep(0.1)
            if action is not None:
                getattr(shop.session, action)(result.submission)
    assert shop.seats == {1: outcome}


@pytest.mark.parametrize(("action", "outcome"), [("taken", ""), ("abandon", GAVE_UP), (None, SESSION_ENDED)])
@pytest.mark.virtual_clock
async def test_an_answer_is_acknowledged_only_after_a_slow_caller_has_received_it(
    shop: Shop, action: str | None, outcome: str
) -> None:
    result = await shop.answered(1)
    await shop.do(Book(2))
    await trio.sleep(3)
    if action is not None:
        getattr(shop.session, action)(result.submission)
    await trio.sleep(1)
    await shop.kill()
    assert shop.seats == {1: outcome, 2: ""}


@pytest.mark.virtual_clock
async def test_an_answer_that_arrives_after_close_has_failed_its_caller_is_withdrawn(shop: Shop) -> None:
    await shop.do(Book(1))
    late = shop.begin(Book(2))
    await shop.close()
    assert isinstance(late.error, errors.AlreadyClosed) and late.error.outcome == "unknown"
    assert shop.seats == {1: "", 2: SESSION_ENDED}


@pytest.mark.parametrize("idle_s", [0, 0.3])
@pytest.mark.virtual_clock
async def test_close_does_not_overtake_an_acknowledgement_that_was_lost_on_its_way_to_the_leader(
    shop: Shop, idle_s: float
) -> None:
    await shop.do(Book(1))
    shop.replica.lose_proposals = 1
    await trio.sleep(idle_s)
    await shop.close()
    assert shop.seats == {1: ""}


@pytest.mark.virtual_clock
async def test_an_acknowledgement_that_a_replica_refuses_is_sent_again(shop: Shop) -> None:
    await shop.do(Book(1))
    shop.replica.suspension = Suspension("the disk is full", serves_stale=True)
    await trio.sleep(1)
    shop.replica.suspension = None
    await trio.sleep(1)
    await shop.kill()
    assert shop.seats == {1: ""}


@pytest.mark.virtual_clock
async def test_acknowledgements_take_a_log_entry_only_for_an_idle_grant_and_no_revision(shop: Shop) -> None:
    for _ in range(3):
        await shop.do(Note())
        await trio.sleep(1)
    assert shop.replica.acknowledgements == 0
    await shop.do(Book(1))
    machine = shop.replica.machine
    before = machine.state.revision, machine.state.user_commands
    await trio.sleep(60)
    assert (machine.state.revision, machine.state.user_commands) == before
    await shop.close()
    assert shop.replica.acknowledgements == 1


@pytest.mark.slow
def test_stored_answers_stay_bounded_when_no_acknowledgement_of_an_idle_client_reaches_the_log() -> None:
    async def story(shop: Shop) -> None:
        for _ in range(6):
            for _ in range(500):
                await shop.do(Note())
            await trio.sleep(1)
        (session,) = shop.replica.machine.sessions
        assert len(session.answers) < MAX_OUTSTANDING // 8

    play(story, FEW_OUTSTANDING + 1)


def test_an_acknowledgement_is_an_empty_transaction() -> None:
    assert encode_message(system.Transaction(())) == ACKNOWLEDGEMENT
    assert encode_answer(system.Transaction(()), ()) == ACKNOWLEDGEMENT_ANSWER


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_a_client_that_closes_while_it_moves_to_another_member_keeps_its_answers(seed: int) -> None:
    with SimulatedCluster(plugins=[Seats], seed=seed) as cluster:
        client = cluster.client()
        cluster.advance(1)
        for seat in range(3):
            client.submit(Book(seat))
        cluster.kill(cluster.leader)
        client.close()
        cluster.advance(30)
        assert dict(cluster.client().query(Outcomes())) == dict.fromkeys(range(3), "")


@pytest.mark.virtual_clock
async def test_a_caller_that_is_interrupted_right_after_taking_its_answer_can_still_withdraw_it(shop: Shop) -> None:
    for seat in range(30):  # The acknowledgement timer fires at a different moment each time.
        result = await shop.answered(seat)
        await trio.sleep(seat / 100)
        shop.session.taken(result.submission)
        await trio.sleep(0.02)
        shop.session.abandon(result.submission)
        await trio.sleep(1)
    assert shop.seats == dict.fromkeys(range(30), GAVE_UP)


def submit_soon(shop: Shop, command: Any) -> None:
    shop.session.submit(
        encode_message(command), waits=False, timeout_ns=NEVER // 2, plain_timeout_ns=0, done=Result().done,
        is_unwatched=True,
    )  # fmt: skip


def test_close_does_not_overtake_a_command_that_no_caller_waits_for_whichever_message_is_lost() -> None:
    async def story(shop: Shop) -> None:
        while not shop.session.is_attached:
            await trio.sleep(0.01)
        submit_soon(shop, BookNow(1))
        await shop.close()
        assert shop.seats == {1: ""}

    for break_at in range(play(story).dialer.passed):
        play(story, break_at=break_at)


@pytest.mark.virtual_clock
async def test_a_command_that_no_caller_waits_for_is_sent_if_the_session_closes_while_it_reconnects(shop: Shop) -> None:
    await shop.do(BookNow(1))
    shop.dialer.cut()
    while shop.session.is_attached:
        await trio.lowlevel.checkpoint()
    submit_soon(shop, BookNow(2))
    await shop.close()
    assert shop.seats == {1: "", 2: ""}


@pytest.mark.virtual_clock
async def test_close_does_not_wait_for_a_command_that_waits_in_the_cluster(shop: Shop) -> None:
    await shop.do(BookNow(1))
    submit_soon(shop, WaitForEver())
    with trio.fail_after(1):
        await shop.close()
