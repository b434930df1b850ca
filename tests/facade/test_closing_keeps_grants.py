"""A close that is short of time still acknowledges the delivered answers and ends the session. Covers: SAFETY 4."""

from __future__ import annotations

import asyncio

import trio

from tests.client.seats import GAVE_UP, Book, Outcomes, Seats
from tests.facade.facades import awaited, blocking
from tests.polling import wait_until
from tests.server.service.machine_replica import MachineHost


def seats_after_the_session(host: MachineHost) -> dict[int, str]:
    assert host.replica is not None and not host.replica.machine.sessions
    return dict(host.replica.machine.runner.answer(Outcomes(), 0))


def test_a_close_without_time_keeps_the_last_grant() -> None:
    host = MachineHost([Seats])
    cluster = blocking(host).start()
    cluster.submit(Book(1))
    cluster.close(timeout=0)
    assert seats_after_the_session(host) == {1: ""}


def test_a_cancelled_close_keeps_the_last_grant() -> None:
    host = MachineHost([Seats])

    async def main() -> None:
        with trio.CancelScope() as scope:
            async with awaited(host) as cluster:
                await cluster.submit(Book(1))
                scope.cancel()

    trio.run(main)
    assert seats_after_the_session(host) == {1: ""}


def test_a_task_that_is_cancelled_after_its_answer_reached_the_engine_loses_only_its_own_grant() -> None:
    host = MachineHost([Seats])

    async def main() -> None:
        async with awaited(host) as cluster:
            await cluster.submit(Book(1))
            task = asyncio.create_task(cluster.submit(Book(2)))
            await asyncio.sleep(0)
            cluster._caller.engine.post(lambda _: None, None)  # Wake the engine before this loop blocks.
            wait_until(
                lambda: len(host.replica.machine.runner.answer(Outcomes(), 0)) == 2, "the seat is booked", timeout_s=5
            )
            task.cancel()

    asyncio.run(main())
    assert seats_after_the_session(host) == {1: "", 2: GAVE_UP}


def test_an_idle_thread_acknowledges_its_last_grant() -> None:
    host = MachineHost([Seats])
    with blocking(host, session_ttl=600) as cluster:
        cluster.submit(Book(1))
        session = cluster._caller.session.id
        wait_until(
            lambda: not host.replica.machine.answers.has_grants(session, 2, ()),
            "the grant is acknowledged",
            timeout_s=5,
        )
