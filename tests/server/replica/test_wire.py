"""Raft messages survive encoding and decoding unchanged, and malformed frames are refused."""

from __future__ import annotations

import dataclasses
from hashlib import sha256
from random import Random

import pytest

from tauraft.core import messages as core
from tauraft.server.replica import wire

A, B = core.Member("peer-a", 1), core.Member("peer-b", (1 << 63) - 1)
HEAD = (A, B, 7, b"c" * 16)
MEMBERSHIP = core.Membership(frozenset({A}), frozenset({B}), frozenset(), frozenset({B}), True)
EVERY = [
    core.VoteRequest(*HEAD, 5, 3, True, False),
    core.VoteReply(*HEAD, True, False, 4, 2),
    core.Append(
        *HEAD, 4, 2, (core.Entry(5, 3, core.EntryKind.BATCH, b"x"), core.Entry(6, 3, core.EntryKind.NOOP)), 4, 9
    ),
    core.AppendReply(*HEAD, False, 3, 2, 1, 9),
    core.Heartbeat(*HEAD, 4, 12, b"payload"),
    core.HeartbeatReply(*HEAD, 12, b"payload"),
    core.InstallSnapshot(*HEAD, core.SnapshotMeta(9, 3, MEMBERSHIP, b"i" * 32)),
    core.TimeoutNow(*HEAD),
    core.ReadIndexRequest(*HEAD, 77),
    core.ReadIndexReply(*HEAD, 77, 5),
]


def test_every_message_type_has_a_sample() -> None:
    # Compare names, because a dataclass with slots also leaves its original class in ``__subclasses__()``.
    names = {kind.__name__ for kind in core.Message.__subclasses__()}
    assert {type(message).__name__ for message in EVERY} == names


@pytest.mark.parametrize("message", EVERY, ids=lambda m: type(m).__name__)
def test_every_message_round_trips(message: core.Message) -> None:
    assert wire.decode_message(wire.encode_message(message), A.peer_id, B.peer_id) == message


@pytest.mark.parametrize("message", EVERY, ids=lambda m: type(m).__name__)
def test_every_message_field_survives_a_round_trip(message: core.Message) -> None:
    kept = wire.decode_message(wire.encode_message(message), A.peer_id, B.peer_id)
    for field in dataclasses.fields(message):
        assert getattr(kept, field.name) == getattr(message, field.name), field.name


def test_encoded_messages_match_the_golden_digest() -> None:
    frames = b"".join(wire.encode_message(message) for message in EVERY)
    assert sha256(frames).hexdigest() == "65074fcf605ff3d183ef870045072cdfe34cd04915a42b89140703f6c90b9f86"


def test_decoding_a_corrupted_frame_raises_only_wire_error() -> None:
    random = Random(1)
    frames = [wire.encode_message(message) for message in EVERY]
    refused = 0
    for frame in frames:
        for _ in range(200):
            broken = bytearray(frame)
            broken[random.randrange(1, len(broken))] ^= random.randrange(1, 256)
            cut = bytes(broken[: random.randrange(1, len(broken) + 1)])
            try:
                wire.decode_message(cut, A.peer_id, B.peer_id)
            except wire.WireError:
                refused += 1
    assert refused > 100 * len(frames)
