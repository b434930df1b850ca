"""Tests the command that adds to the integer in a key."""

from __future__ import annotations

from typing import Any

import pytest

from tauraft import errors
from tauraft.fsm.declarations.options import MessageOptions
from tauraft_plugins.kv.fsm import KeyValue
from tauraft_primitives.kv.messages import MAX_NUMBER, Get, Increment, Put, PutIf
from tests.primitives.harness import Harness


@pytest.mark.parametrize(
    ("old", "amount", "total"), [(0, 1, 1), (10, -11, -1), (-5, 5, 0), (1, MAX_NUMBER - 1, MAX_NUMBER)]
)
def test_an_increment_replaces_the_integer_between_prefix_and_suffix(old: int, amount: int, total: int) -> None:
    replica = Harness(KeyValue)
    alice = replica.open()
    alice.run(Put("key", b"<%d>" % old))
    assert alice.run(Increment("key", amount, b"<", b">")).value == total
    assert replica.query(Get("key")).value == b"<%d>" % total


@pytest.mark.parametrize(
    "value", [b"", b"<>", b"1", b"[1>", b"<1]", b"<01>", b"<-0>", b"<1_0>", b"< 1>", b"<1\n>", b"<%d>" % MAX_NUMBER]
)
def test_an_increment_leaves_another_value_or_a_full_integer_unchanged(value: bytes) -> None:
    replica = Harness(KeyValue)
    alice = replica.open()
    alice.run(Put("key", value))
    with pytest.raises(errors.CompareFailed):
        _ = alice.run(Increment("key", 1, b"<", b">")).value
    assert replica.query(Get("key")).value == value


def test_an_increment_keeps_the_expiry_and_creates_no_key() -> None:
    replica = Harness(KeyValue)
    alice = replica.open()
    alice.run(Put("key", b"1", ttl=10))
    replica.advance(6)
    assert alice.run(Increment("key")).value == 2
    replica.advance(6)
    assert alice.run(Increment("key")).value is None
    assert not replica.fsm(KeyValue).kv


def test_an_incremented_key_stays_attached() -> None:
    replica = Harness(KeyValue)
    alice, bob = replica.open(), replica.open()
    alice.run(PutIf("key", b"1", attach=0))
    assert bob.run(Increment("key")).value == 2
    alice.end()
    assert replica.query(Get("key")) is None


@pytest.mark.parametrize(
    "fields", [{"amount": 1.5}, {"amount": MAX_NUMBER + 1}, {"prefix": "<"}, {"suffix": bytes(65)}]
)
def test_an_increment_rejects_invalid_fields(fields: dict[str, Any]) -> None:
    with pytest.raises((TypeError, errors.InvalidArgument, errors.TooLarge), match=next(iter(fields))):
        Increment("key", **fields)


def test_hooks_see_an_increment_as_the_conditional_write_that_it_replaces() -> None:
    assert MessageOptions(Increment).authorized_as(Increment("key")) == "PutIf"
