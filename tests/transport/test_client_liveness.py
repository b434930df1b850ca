"""A client notices a silent member in time, at little cost to members that are healthy or only stalled."""

from __future__ import annotations

from contextlib import asynccontextmanager

import pytest
import trio

from tauraft.testing.transport_suite import NAMESPACE, echo
from tauraft.transport.libp2p import muxer
from tauraft.transport.libp2p.carrier import CLIENT_SILENCE_S, SUSPENDED_S
from tauraft.transport.transport import PING_INTERVAL_S, SILENCE_S, StreamClosed
from tests.polling import until
from tests.transport.harnesses import Libp2pHarness
from tests.transport.probes import KEY, answers, carriers_of

BEATS_TO_LEAVE = round(SILENCE_S / PING_INTERVAL_S) + 1


@pytest.fixture(autouse=True)
def only_the_test_beats(monkeypatch):
    monkeypatch.setattr(muxer, "next_beat", lambda interval_s: trio.sleep_forever())


@asynccontextmanager
async def client_and_members():
    harness = Libp2pHarness(encryption_keys=[KEY])
    async with harness.start("client") as client, harness.start("a") as a, harness.start("b") as b:
        a.serve(NAMESPACE, echo)
        b.serve(NAMESPACE, echo)
        yield client, a, b


def beat(client, count=1):
    """Let ``count`` beats pass. Nothing is awaited, so all members are frozen meanwhile."""
    for _ in range(count):
        client._host.muxer.check_liveness(is_client=True)


async def test_a_client_leaves_a_stalled_member_and_returns_without_a_handshake():
    async with client_and_members() as (client, member, _):
        stream = await client.connect(NAMESPACE, addresses=member.addresses)
        before = carriers_of(client)
        beat(client, BEATS_TO_LEAVE)
        assert client.connected_peers() == []
        with pytest.raises(StreamClosed):
            stream.send(b"lost")
        await until(lambda: bool(client.connected_peers()), "the member answers again")
        await answers(client, member)
        assert carriers_of(client) == before


async def test_a_connection_that_stays_silent_is_closed():
    async with client_and_members() as (client, member, _):
        await client.connect(NAMESPACE, addresses=member.addresses)
        beat(client, round(SUSPENDED_S / PING_INTERVAL_S) + 1)
        assert carriers_of(client) == []


async def test_a_new_connection_replaces_a_suspended_one():
    async with client_and_members() as (client, member, _):
        await client.connect(NAMESPACE, addresses=member.addresses)
        (old,) = carriers_of(client)
        old.raw.write_now = len  # the path drops everything
        beat(client, BEATS_TO_LEAVE)
        await answers(client, member)
        assert old.end_reason and len(carriers_of(client)) == 1


@pytest.mark.parametrize("is_node", [False, True])
async def test_a_member_waits_longer_for_a_silent_client_than_for_a_node(is_node):
    async with client_and_members() as (client, member, node):
        await (node if is_node else client).connect(NAMESPACE, addresses=member.addresses)
        for _ in range(round((SILENCE_S if is_node else CLIENT_SILENCE_S) / PING_INTERVAL_S) + 1):
            assert carriers_of(member)
            member._host.muxer.check_liveness(is_client=False)
        assert not carriers_of(member)
