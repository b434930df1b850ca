"""Asks the cluster to remove the member of a process that is closing (docs/internals/changing-members.md).

The process has already ended its session, so the request uses a link of its own, without a session.
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Final

import trio

from tauraft import errors
from tauraft.client.links.connector import Connector, Dialer
from tauraft.client.session import Session
from tauraft.limits import SECOND_NS
from tauraft.protocol import Hello

LEAVE_TIMEOUT_S: Final = 10.0  # how long a member keeps asking while it knows no leader
LONGEST_LEAVE_S: Final = 30.0
PAUSE_S: Final = 0.1
_TIMEOUT_NS: Final = int(LEAVE_TIMEOUT_S * SECOND_NS)


async def depart(dialer: Dialer, peer_id: str, clock: Callable[[], int], random: Random, hello: Hello) -> str:
    """Remove the member ``peer_id``, which ``dialer`` reaches. Return why that failed, or an empty string.

    The request is idempotent, and is repeated if it collides with an election or with another member's departure.
    A voter that gives up can cost the cluster its majority for good, so it asks for longer while there is a leader.
    """

    def make_session(reschedule: Callable[[], None]) -> Session:
        return Session(
            ttl_ns=_TIMEOUT_NS, clock=clock, random_bytes=random.randbytes, reschedule=reschedule, only_reads=True
        )

    connector = Connector(dialer, make_session=make_session, clock=clock, random=random, hello=hello)
    problem = "there was no answer in time"
    async with trio.open_nursery() as tasks:
        tasks.start_soon(_give_up_in_time, connector.session, tasks.cancel_scope)
        tasks.start_soon(connector.run)
        while (error := await _ask(connector.session, peer_id)) is not None:
            problem = str(error)
            if not isinstance(error, errors.Unavailable) and getattr(error, "retry_after", None) is None:
                break
            await trio.sleep(PAUSE_S)
        else:
            problem = ""
        tasks.cancel_scope.cancel()
    connector.session.stop()
    return problem


async def _give_up_in_time(session: Session, scope: trio.CancelScope) -> None:
    """Cancel ``scope`` once no leader has been known for ``LEAVE_TIMEOUT_S``, or after ``LONGEST_LEAVE_S``."""
    scope.deadline = trio.current_time() + LEAVE_TIMEOUT_S
    latest_s = trio.current_time() + LONGEST_LEAVE_S
    while True:
        await trio.sleep(PAUSE_S)
        if session.leader is not None and session.leader.peer_id:
            scope.deadline = min(trio.current_time() + LEAVE_TIMEOUT_S, latest_s)


async def _ask(session: Session, peer_id: str) -> BaseException | None:
    send, receive = trio.open_memory_channel[BaseException | None](1)
    arguments = {"peer_id": peer_id, "is_leaving": True}
    try:
        session.call("remove_server", arguments, timeout_ns=_TIMEOUT_NS, done=lambda _, error: send.send_nowait(error))
    except errors.TauraftError as error:
        return error
    return await receive.receive()
