"""Tests of the box office. They need the package to be installed, because clusters find it by its entry point."""

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from decimal import Decimal
from uuid import UUID

import acme_tickets.handle
import pytest
from acme_tickets import AsyncBoxOffice, BoxOffice, NotEnoughSeats, Reservation
from acme_tickets.fsm import Tickets, TicketsV2
from acme_tickets.messages import OpenShow, Pay, Reserve

from tauraft import InvalidCommand, Refused, WaitTimeout
from tauraft.testing import AsyncMemoryCluster, MemoryCluster, Scenario, SimulatedCluster, check_fsm

ANN, BOB, EVE = UUID(int=1), UUID(int=2), UUID(int=3)
PRICE = Decimal("19.90")


def nearly_sold_out(scenario: Scenario) -> None:
    scenario.submit(OpenShow("Hamlet", 3, PRICE))
    scenario.submit(Reserve(ANN, "Hamlet", 1))
    scenario.submit(Pay(ANN))
    scenario.submit(Reserve(BOB, "Hamlet", 2), session=1)
    scenario.submit(Reserve(EVE, "Hamlet", 1), session=2)  # This one has to wait.


def test_replicas_cannot_differ_and_no_handler_crashes() -> None:
    report = check_fsm(TicketsV2, upgrade_from=Tickets, scenario=nearly_sold_out, examples=30, unreached="raise")
    assert not report.crashes


@pytest.fixture
def office(tauraft_cluster: MemoryCluster) -> BoxOffice:
    office = BoxOffice(tauraft_cluster)
    office.open_show("Hamlet", seats=3, price=PRICE)
    return office


def test_an_unpaid_reservation_expires(office: BoxOffice, tauraft_cluster: MemoryCluster) -> None:
    office.reserve(ANN, "Hamlet", 1)
    office.reserve(BOB, "Hamlet", 2)
    office.pay(ANN)
    tauraft_cluster.advance(15 * 60 + 1)
    assert office.shows()["Hamlet"].free == 2


def test_a_retry_reserves_and_pays_only_once(office: BoxOffice) -> None:
    assert office.reserve(ANN, "Hamlet", 3) == office.reserve(ANN, "Hamlet", 3)
    assert [office.pay(ANN), office.pay(ANN), office.cancel(ANN)] == [True, False, False]
    assert office.revenue("Hamlet") == Decimal("59.70")


@pytest.mark.parametrize("price", ["-1", "0.001", "1E+30"])
def test_a_bad_price_is_refused(office: BoxOffice, price: str) -> None:
    with pytest.raises(Refused, match="a price must be"):
        office.open_show("Macbeth", seats=1, price=Decimal(price))


def test_a_buyer_who_gave_up_gets_no_seats(office: BoxOffice) -> None:
    office.reserve(ANN, "Hamlet", 3)
    with pytest.raises(WaitTimeout):
        office.reserve(BOB, "Hamlet", 1, timeout=0)
    office.cancel(ANN)
    assert office.shows()["Hamlet"].free == 3


def test_free_seats_can_be_watched(office: BoxOffice) -> None:
    with office.watch_free_seats("Hamlet") as free:
        office.reserve(ANN, "Hamlet", 2)
        assert [free.next(5), free.next(5)] == [3, 1]


@pytest.fixture
def bob_waits(office: BoxOffice, tauraft_cluster: MemoryCluster) -> Iterator[Future[Reservation]]:
    """Let Ann reserve two of the three seats, and let Bob wait for two in another thread."""
    office.reserve(ANN, "Hamlet", 2)
    pool = ThreadPoolExecutor()
    result = pool.submit(office.reserve, BOB, "Hamlet", 2)
    while not result.done() and not tauraft_cluster.browse("acme_tickets_waiting").items:
        pass
    yield result
    pool.shutdown(wait=False)


def test_cancelled_seats_go_to_the_waiting_list(office: BoxOffice, bob_waits: Future[Reservation]) -> None:
    office.cancel(ANN)
    assert bob_waits.result(5).total == Decimal("39.80")


def test_a_wait_fails_once_too_many_seats_are_sold(office: BoxOffice, bob_waits: Future[Reservation]) -> None:
    office.pay(ANN)
    with pytest.raises(NotEnoughSeats) as caught:
        bob_waits.result(5)
    assert (caught.value.show, caught.value.unsold) == ("Hamlet", 1)


def test_seats_are_freed_if_the_buyer_is_cancelled_as_they_are_granted() -> None:
    async def main() -> None:
        async with AsyncMemoryCluster() as cluster:
            office = AsyncBoxOffice(cluster)
            await office.open_show("Hamlet", seats=3, price=PRICE)
            await office.reserve(ANN, "Hamlet", 3)
            bob = asyncio.create_task(office.reserve(BOB, "Hamlet", 1))
            while not (await cluster.browse("acme_tickets_waiting")).items:
                pass
            async with office.watch_free_seats("Hamlet") as free:
                cluster.advance(15 * 60 + 1)  # Bob gets a seat, but this blocks the loop, so his task cannot see it.
                bob.cancel()
                assert [await free.next(5) for _ in range(3)] == [0, 2, 3]

    asyncio.run(main())


def test_a_reservation_outlives_the_buyers_session() -> None:
    with SimulatedCluster(plugins=[Tickets]) as cluster:
        office = BoxOffice(cluster.client(replica=0))
        office.open_show("Hamlet", seats=3, price=PRICE)
        BoxOffice(cluster.client(replica=1)).reserve(ANN, "Hamlet", 2)
        cluster.kill(1)  # The buyer is cut off before it can acknowledge the answer.
        cluster.advance(60)
        assert office.pay(ANN)


def test_a_rolling_upgrade_counts_earlier_payments() -> None:
    with SimulatedCluster(plugins=[Tickets]) as cluster:
        office = BoxOffice(cluster.client())
        office.open_show("Hamlet", seats=10, price=PRICE)
        office.reserve(UUID(int=99), "Hamlet", 5)  # This one is never paid.
        with pytest.raises(InvalidCommand):
            office.revenue("Hamlet")

        def sell_a_seat(replica: int) -> None:
            office.reserve(UUID(int=replica), "Hamlet", 1)
            office.pay(UUID(int=replica))

        cluster.upgrade([Tickets, TicketsV2], after_each=sell_a_seat)
        assert office.revenue("Hamlet") == 3 * PRICE


def test_the_sync_handle_is_up_to_date() -> None:
    subprocess.run([sys.executable, "-m", "tauraft", "twin", acme_tickets.handle.__file__, "--check"], check=True)
