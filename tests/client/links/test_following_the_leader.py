"""Tests that a client that is connected to a follower moves to the leader without losing a request."""

from __future__ import annotations

from random import Random

import msgpack
import pytest
import trio
import trio.testing

from tauraft.client.links.connector import Connector
from tauraft.client.session import Session
from tauraft.protocol import Call, Hello, LeaderIs, LinkUser, Response, ToReplica, Welcome

S = 1_000_000_000


class Replica:
    """A fake link to the replica ``peer_id``. It records calls, and leaves it to the test to answer them."""

    is_local = is_of_host = False
    protocol = 1

    def __init__(self, peer_id: str, user: LinkUser) -> None:
        self.peer_id, self.user = peer_id, user
        self.hello: Hello | None = None
        self.calls: list[Call] = []
        self.is_closed = False

    def send(self, message: ToReplica) -> None:
        if isinstance(message, Hello):
            self.hello = message
            self.user.received(Welcome(1, self.peer_id, b"", "leader", ()))
            self.user.received(LeaderIs("leader", ()))
        elif isinstance(message, Call):
            self.calls.append(message)

    send_later = send

    def close(self) -> None:
        self.is_closed = True


class Replicas:
    has_choice = True

    def __init__(self) -> None:
        self.dialled: list[Replica] = []

    async def dial(self, user: LinkUser, leader: LeaderIs | None, nursery: trio.Nursery) -> Replica:
        self.dialled.append(Replica("follower" if leader is None else leader.peer_id, user))
        return self.dialled[-1]


def connector_of(dialer: Replicas, hello: Hello) -> Connector:
    def clock() -> int:
        return int(trio.current_time() * S)

    return Connector(
        dialer,
        make_session=lambda reschedule: Session(
            ttl_ns=10 * S, clock=clock, random_bytes=bytes, reschedule=reschedule, only_reads=True
        ),
        clock=clock,
        random=Random(1),
        hello=hello,
    )


@pytest.mark.virtual_clock
async def test_a_call_that_must_not_be_repeated_is_answered_before_the_client_moves_to_the_leader() -> None:
    dialer = Replicas()
    connector = connector_of(dialer, Hello(1, "test", "host", 1))
    ended: list[tuple[bytes | None, BaseException | None]] = []
    connector.session.call("remove_server", {}, timeout_ns=10 * S, done=lambda data, error: ended.append((data, error)))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(connector.run)
        await trio.sleep(2)
        follower = dialer.dialled[0]
        assert not ended and not follower.is_closed
        follower.user.received(Response(follower.calls[0].request, 1, msgpack.packb(None)))
        assert ended == [(msgpack.packb(None), None)]
        await trio.sleep(1)
        assert follower.is_closed and dialer.dialled[-1].peer_id == "leader"
        nursery.cancel_scope.cancel()


async def test_a_client_greets_a_replica_in_the_protocol_of_their_link() -> None:
    dialer = Replicas()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(connector_of(dialer, Hello(2, "of a later release", "host", 1)).run)
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    assert dialer.dialled[0].hello == Hello(1, "of a later release", "host", 1)
