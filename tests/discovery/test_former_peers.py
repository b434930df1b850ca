"""Tests that a discoverer does not remember every peer that it has ever found."""

from __future__ import annotations

from random import Random

import pytest
import trio

from tauraft.discovery import rendezvous
from tauraft.discovery.rendezvous import Rendezvous, RendezvousDiscoverer
from tauraft.transport.memory import MemoryNetwork


@pytest.mark.virtual_clock
async def test_a_rendezvous_client_keeps_only_the_newest_peers_that_are_no_longer_listed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(rendezvous, "MOST_PEERS", 2)
    network = MemoryNetwork(Random(0))
    async with network.transport("server", address="there") as there, network.transport("client") as here:
        server, own = [Rendezvous(one, may_join=lambda *_: True, is_here=lambda _: False) for one in (there, here)]
        discoverer = RendezvousDiscoverer(there.addresses[0], "/raft/test", here, own)
        finding = discoverer.find()
        for peer_id in "edcba":
            there.learn(peer_id, [f"place-{peer_id}"])
            server.meet(peer_id, "/raft/test")
            with trio.fail_after(rendezvous.LIFE_S):
                assert (await anext(finding)).peer_id == peer_id
        await finding.aclose()
        assert [found.peer_id for found in discoverer.look()] == ["a", "b", "c"]


async def test_a_rendezvous_node_lists_itself_after_it_has_asked_itself() -> None:
    async with MemoryNetwork(Random(0)).transport("server") as transport:
        server = Rendezvous(transport, may_join=lambda *_: True, is_here=lambda _: True)
        assert server.meet("server", "/raft/test") == ()
        assert server.meet("other", "/raft/test") == (rendezvous.Seen("server", transport.addresses),)
