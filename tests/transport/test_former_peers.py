"""Tests that a transport does not keep something for every peer that it has ever dialled."""

from __future__ import annotations

from random import Random

import pytest

from tauraft.transport.libp2p.address_book import AddressBook
from tauraft.transport.libp2p.transport import Libp2pTransport
from tauraft.transport.transport import PeerUnreachable
from tauraft.util import recent_map
from tests.transport.harnesses import private_key


async def test_a_finished_dial_leaves_nothing_behind() -> None:
    async with Libp2pTransport(private_key("a"), random=Random(0)) as transport:
        with pytest.raises(PeerUnreachable, match="no address"):
            await transport.connect("/raft/test", peer_id="gone")
        assert not transport._reaching
        assert not transport._dialling


def test_the_address_book_keeps_the_owners_of_the_most_recently_met_addresses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recent_map, "MAX_KNOWN_PEERS", 2)
    book = AddressBook()
    for place in "abac":
        book.met(place, "peer")
    assert [place for place in "abc" if book.owner(place)] == ["a", "c"]
