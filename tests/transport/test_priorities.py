"""Members' traffic and handshakes go ahead of those of clients, and only a key gives priority."""

from __future__ import annotations

import select
import socket

import pytest
import trio

from tauraft.keys import Rank
from tauraft.testing.transport_suite import NAMESPACE, RecordingSink, echo
from tauraft.transport.libp2p import guarded_tcp, handshake_queue
from tauraft.transport.libp2p.guarded_tcp import GuardedStream
from tauraft.transport.libp2p.handshake_queue import HandshakeQueue, Priority
from tauraft.transport.libp2p.knock import has_key, knock
from tauraft.transport.secure_frames import KeyRing
from tauraft.transport.transport import CONNECT_TIMEOUT_S, PING_INTERVAL_S, SILENCE_S
from tests.polling import until
from tests.transport.carriers import linked
from tests.transport.harnesses import Libp2pHarness
from tests.transport.probes import KEY, answers, carriers_of

MEMBERS = KeyRing([KEY])
CLIENTS = KeyRing([MEMBERS.of_rank(Rank.CLIENT)[0].encode()])
ARRIVALS = [Priority.SPARE, Priority.SPARE, Priority.CLIENT, Priority.CLIENT, Priority.SPARE, Priority.NODE]


@pytest.mark.parametrize(
    ("cancelled", "expected"),
    [([], [5, 0, 3, 2, 4, 1]), ([0, 2], [5, 3, 4, 1])],
)
@pytest.mark.virtual_clock
async def test_handshakes_begin_by_priority_and_then_newest_first(monkeypatch, cancelled, expected):
    monkeypatch.setattr(handshake_queue, "PASSES_BETWEEN", 100)  # all arrive during the turn of the first
    queue, begun = HandshakeQueue(), []

    async def arrive(number, task_status):
        with trio.CancelScope() as scope:
            task_status.started(scope)
            await queue.wait(ARRIVALS[number])
            begun.append(number)

    async with trio.open_nursery() as nursery:
        scopes = [await nursery.start(arrive, number) for number in range(len(ARRIVALS))]
        for number in cancelled:
            scopes[number].cancel()
    assert (begun, len(queue)) == (expected, 0)


@pytest.mark.parametrize(
    ("dialler", "listener", "claimed", "expected"),
    [
        pytest.param(MEMBERS, MEMBERS, Priority.NODE, (True, Priority.NODE), id="member"),
        pytest.param(MEMBERS, MEMBERS, Priority.CLIENT, (True, Priority.CLIENT), id="unmarked"),
        pytest.param(CLIENTS, MEMBERS, Priority.SPARE, (True, Priority.SPARE), id="spare"),
        pytest.param(CLIENTS, MEMBERS, Priority.NODE, (True, Priority.CLIENT), id="client-key"),
        pytest.param(KeyRing([KEY[::-1]]), MEMBERS, Priority.NODE, (False, Priority.CLIENT), id="wrong-key"),
        pytest.param(MEMBERS, None, Priority.NODE, (False, Priority.CLIENT), id="no-key"),
    ],
)
async def test_only_the_member_key_gives_the_priority_of_a_node(nursery, dialler, listener, claimed, expected):
    near, far = socket.socketpair()
    with near, far:
        near.setblocking(False)
        far.setblocking(False)
        nursery.start_soon(knock, GuardedStream(near), dialler, claimed)
        accepted = GuardedStream(far)
        assert (await has_key(accepted, listener), accepted.priority) == expected


@pytest.mark.parametrize("reason", ["is-node", "few-descriptors"])
async def test_a_handshake_skips_the_queue_for_a_node_or_to_save_descriptors(monkeypatch, reason):
    monkeypatch.setattr(handshake_queue, "PASSES_BETWEEN", 1 << 60)  # no turn ever ends
    monkeypatch.setattr(guarded_tcp, "is_among_the_last", lambda sock, spare: reason == "few-descriptors")
    harness = Libp2pHarness(encryption_keys=[KEY])
    async with harness.start("node") as node, harness.start("dialler") as dialler:
        node.serve(NAMESPACE, echo)
        if reason == "is-node":
            dialler.open_channel(NAMESPACE, RecordingSink())
        await answers(dialler, node)
        assert (carriers_of(node)[0].raw.handshake_timeout_s == CONNECT_TIMEOUT_S) == (reason == "few-descriptors")


@pytest.mark.parametrize("joins_later", [False, True])
async def test_only_the_connections_of_members_are_read_first(joins_later):
    harness = Libp2pHarness()
    async with harness.start("node") as node, harness.start("member") as member, harness.start("other") as other:
        channel = node.open_channel(NAMESPACE, RecordingSink())
        channel.set_members({} if joins_later else {member.peer_id: ()})
        for peer in (member, other):
            peer.open_channel(NAMESPACE, RecordingSink()).set_members({node.peer_id: node.addresses})
        await until(lambda: len(channel._incoming) == 2, "both have opened a Raft stream")
        if joins_later:
            channel.set_members({member.peer_id: ()})
        assert {one.peer_id for one in carriers_of(node) if one.raw._is_urgent} == {member.peer_id}


async def test_a_peer_whose_data_has_not_been_read_yet_is_not_silent():
    async with linked() as link:
        link.left.beat()  # sends a ping
        assert select.select([link.right.raw.socket], [], [], 10)[0]
        for _ in range(round(SILENCE_S / PING_INTERVAL_S) + 2):
            link.right.beat()
        assert link.right.end_reason is None
