"""The key that decrypts a sealed body determines the sender's rank, and a replayed body is refused."""

from __future__ import annotations

import pytest

pytest.importorskip("cbor2", reason="needs the extra tauraft[libp2p]")

from tauraft.errors import InvalidCommand, Refused, WrongKey
from tauraft.keys import Invitation, Key, Rank
from tauraft.server.mesh.taubyte.sealing import Sealing
from tests.mesh.taubyte.peer import sealed, unsealed

OLD, NEW = Key(Rank.MEMBER, b"o" * 32), Key(Rank.MEMBER, b"n" * 32)
BODY = {"key": "k"}


@pytest.mark.parametrize("rank", [Rank.MEMBER, Rank.OPERATOR, Rank.CLIENT])
@pytest.mark.parametrize("key", [OLD, NEW])
def test_a_sender_gets_the_rank_of_its_key_and_an_answer_under_that_key(key: Key, rank: Rank) -> None:
    secret = key.derive(rank).secret
    opened = Sealing().open(sealed(secret, BODY), (NEW, OLD))
    assert (opened.body, opened.rank) == (BODY, rank)
    assert unsealed(secret, opened.seal({"found": False})) == {"found": False}


def test_every_answer_has_a_new_nonce() -> None:
    body = sealed(NEW.secret, BODY)
    opened = Sealing().open(body, (NEW,))
    assert len({one["data"][:12] for one in (body, opened.seal({}), opened.seal({}))}) == 3


def test_a_key_stops_working_when_it_is_removed() -> None:
    sealing = Sealing()
    sealing.open(sealed(OLD.secret, BODY), (NEW, OLD))
    with pytest.raises(WrongKey):
        sealing.open(sealed(OLD.secret, BODY), (NEW,))


def test_a_body_sealed_with_a_join_token_is_refused() -> None:
    token = NEW.invite(Invitation("1", b"cluster", 1, 2**40).encode())
    for keys in (NEW,), (token,):
        with pytest.raises(WrongKey):
            Sealing().open(sealed(token.secret, BODY), keys)


@pytest.mark.parametrize("body", [BODY, {}, {"data": None}, {"data": "text"}, {"data": bytes(11)}, {"data": bytes(28)}])
def test_with_a_key_an_unsealed_body_is_refused(body: dict[str, object]) -> None:
    with pytest.raises(WrongKey):
        Sealing().open(body, (NEW,))


def test_a_body_with_any_changed_byte_is_refused() -> None:
    data = sealed(NEW.secret, BODY)["data"]
    for offset in range(len(data)):
        with pytest.raises(WrongKey):
            Sealing().open({"data": data[:offset] + bytes([data[offset] ^ 1]) + data[offset + 1 :]}, (NEW,))


def test_plain_fields_beside_a_sealed_body_are_ignored() -> None:
    assert Sealing().open(sealed(NEW.secret, BODY) | {"key": "other", "value": b"v"}, (NEW,)).body == BODY


def test_a_sealed_body_is_parsed_within_the_same_limits() -> None:
    with pytest.raises(InvalidCommand, match="items"):
        Sealing().open(sealed(NEW.secret, {"key": [0] * 10_000}), (NEW,))


def test_without_a_key_bodies_are_plain_and_a_sealed_one_is_refused() -> None:
    opened = Sealing().open(BODY, ())
    assert (opened.body, opened.rank, opened.seal({"found": False})) == (BODY, Rank.MEMBER, {"found": False})
    with pytest.raises(WrongKey, match="has no key"):
        Sealing().open(sealed(NEW.secret, BODY), ())


def test_a_replay_is_refused_however_many_wrong_bodies_came_between() -> None:
    sealing, body = Sealing(remembered_nonces=2), sealed(NEW.secret, BODY)
    sealing.open(body, (NEW,))
    for _ in range(5):
        with pytest.raises(WrongKey):
            sealing.open(sealed(OLD.secret, BODY), (NEW,))
    with pytest.raises(Refused, match="nonce was used before"):
        sealing.open(body, (NEW,))


def test_only_the_latest_nonces_are_remembered() -> None:
    sealing, bodies = Sealing(remembered_nonces=2), [sealed(NEW.secret, BODY) for _ in range(3)]
    for body in bodies:
        sealing.open(body, (NEW,))
    with pytest.raises(Refused):
        sealing.open(bodies[1], (NEW,))
    assert sealing.open(bodies[0], (NEW,)).body == BODY
