"""Checks our identities and handshake against py-libp2p, and what happens when a stock libp2p peer meets a node."""

import logging
from contextlib import asynccontextmanager

import pytest
import trio
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from libp2p import new_host
from libp2p.crypto import ed25519, secp256k1, x25519
from libp2p.network.exceptions import SwarmException
from libp2p.peer.id import ID
from libp2p.security.noise.messages import NoiseExtensions, NoiseHandshakePayload, make_handshake_payload_sig
from libp2p.security.noise.transport import PROTOCOL_ID, Transport
from multiaddr import Multiaddr

from tauraft.testing.transport_suite import NAMESPACE
from tauraft.transport.libp2p.handshake import NOISE, Noise
from tauraft.transport.libp2p.handshake_payload import make_payload
from tauraft.transport.libp2p.identity import peer_id_of
from tauraft.transport.libp2p.negotiation import read_exactly
from tauraft.transport.transport import PeerUnreachable
from tauraft.util.addresses import split_address
from tests.polling import until
from tests.transport.handshakes import MUXERS, OTHER_SEED, SEED, both
from tests.transport.harnesses import Libp2pHarness


def stock_noise(keys):
    return Transport(keys, noise_privkey=x25519.create_new_key_pair().private_key)


@asynccontextmanager
async def stock_host(keys):
    host = new_host(key_pair=keys, sec_opt={PROTOCOL_ID: stock_noise(keys)})
    async with host.run([Multiaddr("/ip4/127.0.0.1/tcp/0")]):
        yield host


@pytest.mark.parametrize("seed", [bytes(32), b"\xff" * 32, SEED])
def test_peer_ids_and_payloads_have_the_same_bytes_as_in_py_libp2p(seed):
    keys, static_key = ed25519.create_new_key_pair(seed), x25519.create_new_key_pair().public_key
    assert peer_id_of(seed) == str(ID.from_pubkey(keys.public_key))
    signature = make_handshake_payload_sig(keys.private_key, static_key)
    for muxers in (MUXERS, MUXERS * 10):  # the longer list needs a two-byte length field
        theirs = NoiseHandshakePayload(keys.public_key, signature, NoiseExtensions(stream_muxers=list(muxers)))
        ours = make_payload(Ed25519PrivateKey.from_private_bytes(seed), static_key.to_bytes(), muxers)
        assert ours == theirs.serialize()


@pytest.mark.parametrize("we_dial", [True, False])
def test_a_noise_session_with_py_libp2p_carries_data_both_ways(we_dial):
    noise, stock = Noise(SEED, MUXERS), stock_noise(ed25519.create_new_key_pair(OTHER_SEED))
    data = bytes(range(256)) * 600

    async def story():
        if we_dial:
            ours, theirs = await both(noise.secure_outbound, stock.secure_inbound)
        else:
            expected = ID.from_string(peer_id_of(SEED))
            theirs, ours = await both(lambda pipe: stock.secure_outbound(pipe, expected), noise.secure_inbound)
        assert (ours.remote_peer, str(theirs.get_remote_peer())) == (peer_id_of(OTHER_SEED), peer_id_of(SEED))
        for sender, receiver in ((ours, theirs), (theirs, ours)):
            await sender.write(data)
            assert await read_exactly(receiver, len(data)) == data

    assert NOISE == PROTOCOL_ID
    trio.run(story)


def refusals(caplog):
    return [record.getMessage() for record in caplog.records if record.name.startswith("tauraft")]


def test_dialling_a_stock_peer_logs_once_that_it_is_not_a_tauraft_node(caplog):
    async def story():
        async with Libp2pHarness().start("node") as node, stock_host(ed25519.create_new_key_pair(SEED)) as stock:
            place, _ = split_address(str(stock.get_addrs()[0]))
            for _ in range(2):
                with pytest.raises(PeerUnreachable, match="is a libp2p peer, but not a tauraft node"):
                    await node.connect(NAMESPACE, peer_id=peer_id_of(SEED), addresses=[place])
            assert not node.connected_peers()

    with caplog.at_level(logging.WARNING, "tauraft"):
        trio.run(story)
    (logged,) = refusals(caplog)
    assert logged.startswith(peer_id_of(SEED))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("key_type", "detail"), [(ed25519, "asks for the protocol '/yamux/1.0.0'"), (secp256k1, "has no Ed25519 identity")]
)
def test_a_stock_peer_that_dials_in_is_logged_as_not_a_tauraft_node(key_type, detail, caplog):
    async def story():
        async with Libp2pHarness().start("node") as node, stock_host(key_type.create_new_key_pair()) as stock:
            place, _ = split_address(node.addresses[0])
            with pytest.raises(SwarmException):
                await stock.get_network().dial_addr(Multiaddr(place), ID.from_string(node.peer_id))
            await until(lambda: refusals(caplog), "the node logs it")

    with caplog.at_level(logging.WARNING, "tauraft"):
        trio.run(story)
    (logged,) = refusals(caplog)
    assert "is a libp2p peer, but not a tauraft node" in logged and detail in logged
