"""Our Noise handshake and its parsers, with input from peers that misbehave."""

from random import Random

import pytest
import trio
import trio.testing
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from tauraft.transport.libp2p.handshake import Noise
from tauraft.transport.libp2p.handshake_payload import BadHandshake, make_payload, verify_payload
from tauraft.transport.libp2p.identity import peer_id_of
from tauraft.transport.libp2p.negotiation import NoAgreement, accept, read_exactly
from tauraft.transport.secure_frames import BrokenRecord
from tests.async_tests import run_on_virtual_clock
from tests.transport.handshakes import MUXERS, OTHER_SEED, SEED, STATIC_KEY, Pipe, both

PAYLOAD = make_payload(Ed25519PrivateKey.from_private_bytes(SEED), STATIC_KEY, MUXERS)


def mutated(data, random):
    data = bytearray(data)
    for _ in range(random.randint(1, 3)):
        at = random.randrange(len(data) + 1)
        data[at : at + random.choice((0, 1, 1, 5, 500))] = random.choice(
            (b"", random.randbytes(1), b"\xff" * random.randint(1, 12), random.randbytes(8))
        )
    return bytes(data)


def ours():
    return Noise(SEED, MUXERS).secure_outbound, Noise(OTHER_SEED, ()).secure_inbound


@pytest.mark.virtual_clock
async def test_the_handshake_exchanges_identities_and_muxers_and_carries_large_writes():
    dialler, listener = await both(*ours())
    assert (dialler.remote_peer, dialler.remote_muxers) == (peer_id_of(OTHER_SEED), ())
    assert (listener.remote_peer, listener.remote_muxers) == (peer_id_of(SEED), MUXERS)
    data = Random(0).randbytes(200_000)
    await dialler.write(data)
    await dialler.close()
    assert await read_exactly(listener, len(data)) == data
    assert await listener.read() == b""


def test_a_payload_vouches_only_for_the_noise_key_that_was_signed():
    assert verify_payload(PAYLOAD, STATIC_KEY) == (peer_id_of(SEED), MUXERS)
    with pytest.raises(BadHandshake, match="signature"):
        verify_payload(PAYLOAD, b"t" * 32)


def test_a_peer_cannot_present_the_payload_that_it_saw_from_another():
    impostor = Noise(OTHER_SEED, MUXERS)
    impostor._payload = Noise(SEED, MUXERS)._payload
    dialler, listener = ours()
    assert run_on_virtual_clock(lambda: both(impostor.secure_outbound, listener))[1] is None
    assert run_on_virtual_clock(lambda: both(dialler, impostor.secure_inbound))[0] is None


@pytest.mark.parametrize(
    "unknown", [b"\x28\xff\x01", b"\x29" + bytes(8), b"\x2d" + bytes(4), b"\xa2\x06\x80\x01" + bytes(128)]
)
def test_unknown_fields_of_every_wire_type_are_skipped(unknown):
    assert verify_payload(unknown + PAYLOAD + unknown, STATIC_KEY) == (peer_id_of(SEED), MUXERS)


def test_a_damaged_payload_is_refused_or_has_the_right_identity():
    random, refused = Random(1), 0
    for _ in range(5_000):
        try:
            assert verify_payload(mutated(PAYLOAD, random), STATIC_KEY)[0] == peer_id_of(SEED)
        except BadHandshake:
            refused += 1
    assert 3_000 < refused < 5_000


@pytest.mark.parametrize(("side", "number"), [("dialler", 1), ("listener", 1), ("dialler", 2)])
def test_a_handshake_whose_message_was_changed_never_gives_the_listener_a_session(side, number):
    random = Random(number)

    def alter(count, data):
        if count != number:
            return data
        body = data[2:]
        while (changed := random.choice((mutated(body, random), bytes(len(body))))) == body:
            pass
        return len(changed).to_bytes(2) + changed

    for _ in range(60):
        assert run_on_virtual_clock(lambda: both(*ours(), **{f"{side}_alters": alter}))[1] is None


@pytest.mark.virtual_clock
async def test_a_message_that_is_replayed_after_the_handshake_is_refused():
    dialler, listener = await both(*ours(), dialler_alters=lambda count, data: data * (2 if count == 3 else 1))
    await dialler.write(b"once")
    assert await listener.read() == b"once"
    with pytest.raises(BrokenRecord):
        await listener.read()


def test_a_damaged_negotiation_ends_with_an_agreement_or_its_own_error():
    random, outcomes = Random(2), set()

    async def story():
        for _ in range(2_000):
            left, right = trio.testing.memory_stream_pair()
            await left.send_all(mutated(b"\x13/multistream/1.0.0\n\x0b/tls/1.0.0\n\x07/noise\n", random))
            await left.send_eof()
            try:
                outcomes.add(await accept(Pipe(right), "/noise".__eq__))
            except NoAgreement:
                outcomes.add(None)

    run_on_virtual_clock(story)
    assert outcomes == {"/noise", None}
