"""Tests how member, operator and client keys are derived, and what each of them proves. Covers: SAFETY 43."""

from __future__ import annotations

from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from itertools import pairwise
from random import Random

import pytest
import trio
import trio.testing
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from tauraft.errors import WrongKey
from tauraft.keys import Invitation, Key, Rank, hkdf, parse_keys
from tauraft.testing.transport_suite import NAMESPACE
from tauraft.transport.libp2p.muxer import SPREAD_S, Muxer
from tauraft.transport.secure_frames import BrokenRecord, Initiator, KeyRing, Responder, StreamContext
from tauraft.transport.transport import MessageStream, NotAdmitted, StreamClosed
from tests.polling import until
from tests.transport.harnesses import Libp2pHarness

OLD, NEW = (Key(Rank.MEMBER, bytes([number]) * 32) for number in (1, 2))
RANKS = (Rank.MEMBER, Rank.OPERATOR, Rank.CLIENT)  # the ranks of keys, as opposed to join tokens
CONTEXT = StreamContext("/raft/v1/x", "/x", "alice", "bob")


def ring(*keys: Key) -> KeyRing:
    return KeyRing([key.encode() for key in keys])


def proven(initiator_ring: KeyRing, responder_ring: KeyRing) -> Rank:
    """Run the key handshake, check that both sides derive matching keys, and return the rank that the responder saw."""
    initiator, responder = Initiator(initiator_ring, CONTEXT, bytes(32)), Responder(responder_ring, CONTEXT, bytes(32))
    confirmation, ours = initiator.confirm(responder.answer(initiator.hello()))
    theirs = responder.finish(confirmation)
    assert (ours.send, ours.receive) == (theirs.receive, theirs.send)
    return responder.rank


def test_lower_rank_keys_are_derived_from_higher_ones_but_not_the_reverse() -> None:
    operator, client = OLD.derive(Rank.OPERATOR), OLD.derive(Rank.CLIENT)
    assert operator.derive(Rank.CLIENT) == client
    assert len({OLD.secret, operator.secret, client.secret}) == 3
    assert {OLD.name, operator.name, client.name} == {OLD.name} != {NEW.name}
    for key, higher in ((client, Rank.OPERATOR), (client, Rank.MEMBER), (operator, Rank.MEMBER)):
        with pytest.raises(ValueError, match="cannot be derived"):
            key.derive(higher)


def test_hkdf_matches_the_cryptography_library() -> None:
    for salt in (b"", b"salt"):
        expected = HKDF(algorithm=SHA256(), length=32, salt=salt, info=b"purpose").derive(OLD.secret)
        assert hkdf(OLD.secret, b"purpose", salt) == expected


@pytest.mark.parametrize("rank", RANKS)
def test_a_key_round_trips_and_its_repr_hides_the_secret(rank: Rank) -> None:
    key = OLD.derive(rank)
    assert parse_keys(key.encode() + b"\n") == (key,)
    assert parse_keys(key.encode() + b"\n" + NEW.derive(rank).encode()) == (key, NEW.derive(rank))
    assert key.secret.hex() not in repr(key) and rank.word in repr(key)


def test_a_member_key_may_be_raw_bytes_or_plain_hex() -> None:
    assert parse_keys(OLD.secret) == parse_keys(OLD.secret.hex().encode()) == (OLD,)


@pytest.mark.parametrize(
    "wrong", [b"", b"short", b"client:" + b"0" * 64, b"member:" + b"0" * 128, b"king:" + b"0" * 64, b"\xff" * 33]
)
def test_an_invalid_key_is_refused_without_being_quoted(wrong: bytes) -> None:
    with pytest.raises(ValueError, match="a key must be 32 raw bytes") as refused:
        parse_keys(wrong)
    assert refused.value.__cause__ is None and "0000" not in str(refused.value)


@pytest.mark.parametrize("rank", RANKS)
def test_the_handshake_proves_the_rank_of_the_connecting_peer(rank: Rank) -> None:
    assert proven(ring(OLD.derive(rank)), ring(OLD)) is rank
    assert proven(ring(NEW.derive(rank), OLD.derive(rank)), ring(OLD)) is rank
    assert proven(ring(OLD.derive(rank)), ring(NEW, OLD)) is rank


def test_claiming_a_higher_rank_fails_the_handshake() -> None:
    client = OLD.derive(Rank.CLIENT)
    for claimed in (Rank.MEMBER, Rank.OPERATOR):
        with pytest.raises(WrongKey):
            proven(ring(Key(claimed, client.secret, client.members if claimed is Rank.OPERATOR else b"")), ring(OLD))
    # The client also fails if it raises the rank in its greeting, and authenticates with its real key.
    initiator, responder = Initiator(ring(client), CONTEXT, bytes(32)), Responder(ring(OLD), CONTEXT, bytes(32))
    raised = bytes([Rank.MEMBER.value]) + initiator.hello()[1:]
    with pytest.raises((WrongKey, BrokenRecord)):
        initiator.confirm(responder.answer(raised))
    for number in range(2):
        with pytest.raises(WrongKey):
            responder.finish(bytes([number]) + bytes(32))


def test_a_join_token_proves_the_guest_rank_only_unaltered_and_to_a_member() -> None:
    invitation = Invitation("number", bytes(16), 1, 10**10, ("alice",))
    token = OLD.invite(invitation.encode())
    assert parse_keys(token.encode()) == (token,) and Invitation.decode(token.invitation) == invitation
    assert proven(ring(token), ring(NEW, OLD)) is Rank.GUEST
    changed = Key(Rank.GUEST, token.secret, token.members, replace(invitation, uses=100).encode())
    for wrong, there in (
        (changed, ring(OLD)),
        (token, ring(NEW)),
        (token, ring(token)),
        (token, ring(OLD.derive(Rank.CLIENT))),
    ):
        with pytest.raises((WrongKey, BrokenRecord)):
            proven(ring(wrong), there)


def test_a_client_cannot_pose_as_a_member_to_another_client() -> None:
    """All clients share one key, so a client could listen for connections and try to pose as a member."""
    client = OLD.derive(Rank.CLIENT)
    poser = KeyRing([NEW.encode()])
    poser._made = {Rank.CLIENT: (client,)}  # the correct client key, but the private key of another cluster
    with pytest.raises(WrongKey, match="may be posing as a member"):
        proven(ring(client), poser)
    with pytest.raises(WrongKey):
        proven(ring(client), ring(client))


def test_a_key_ring_refuses_keys_of_different_ranks() -> None:
    with pytest.raises(ValueError, match="different ranks"):
        ring(OLD, NEW.derive(Rank.CLIENT))


async def test_a_stream_reports_its_peers_rank_and_admission_receives_it() -> None:
    async with AsyncExitStack() as stack:
        member = await stack.enter_async_context(Libp2pHarness(encryption_keys=[OLD.secret]).start("node"))
        seen: list[Rank] = []
        asked: list[tuple[str, Rank]] = []

        async def serve(stream: MessageStream) -> None:
            seen.append(stream.rank)

        def admit(peer_id: str, namespace: str, action: str, rank: Rank) -> bool:
            asked.append((action, rank))
            return rank is not Rank.CLIENT or len(seen) < 3

        member._admit = admit
        member.serve(NAMESPACE, serve)
        for rank in RANKS:
            keys = [OLD.derive(rank).encode()]
            peer = await stack.enter_async_context(Libp2pHarness(encryption_keys=keys).start(rank.word))
            stream = await peer.connect(NAMESPACE, addresses=member.addresses)
            assert stream.rank is Rank.MEMBER
        await until(lambda: len(seen) == 3, "all three are served")
        assert seen == list(RANKS)
        assert asked == [("commands", rank) for rank in RANKS]
        with pytest.raises(NotAdmitted):
            await peer.connect(NAMESPACE, addresses=member.addresses)


async def test_removing_a_key_closes_the_connections_that_use_it() -> None:
    async with AsyncExitStack() as stack:
        a, b = [
            await stack.enter_async_context(Libp2pHarness(encryption_keys=[OLD.secret]).start(name)) for name in "ab"
        ]
        ended: list[str] = []

        async def serve(stream: MessageStream) -> None:
            with suppress(StreamClosed):
                await stream.receive()
            ended.append(stream.peer_id)

        b.serve(NAMESPACE, serve)
        await a.connect(NAMESPACE, addresses=b.addresses)
        for one in (a, b):
            one.use_keys([OLD.secret, NEW.secret])
        await trio.testing.wait_all_tasks_blocked(0.05)
        assert not ended, "both still have its key"
        b.use_keys([NEW.secret])
        await until(lambda: ended == [a.peer_id], "the connection has ended")
        assert (await a.connect(NAMESPACE, addresses=b.addresses)).peer_id == b.peer_id
        a.use_keys([OLD.secret])
        await until(lambda: len(ended) == 2, "so has the next")
        with pytest.raises(WrongKey):
            await a.connect(NAMESPACE, addresses=b.addresses)


@pytest.mark.virtual_clock
async def test_removing_a_key_closes_member_connections_one_at_a_time() -> None:
    """Followers that lost their connections to the leader at the same time would elect a new leader."""
    ended: dict[str, float] = {}

    class Old:
        key_name = OLD.name

        def __init__(self, peer_id: str) -> None:
            self.peer_id = peer_id

        def end(self, reason: str) -> None:
            ended[self.peer_id] = trio.current_time()

    muxer = Muxer(ring(OLD), lambda stream: None, lambda peer_id, error: None, lambda peer_id: peer_id != "client")
    muxer._carriers = {name: [Old(name)] for name in ("a", "b", "client", "c")}  # type: ignore[misc]
    began_s = trio.current_time()
    await muxer.use_keys(ring(NEW), Random(1))
    assert next(iter(ended.items())) == ("client", began_s)
    moments = sorted(ended.values())
    assert len(ended) == 4 and min(b - a for a, b in pairwise(moments)) > 0.2
    assert moments[-1] <= began_s + SPREAD_S
