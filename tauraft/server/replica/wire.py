"""The wire format of frames between replicas: one byte for the kind of frame, followed by msgpack.

- ``RAFT`` carries a message of the Raft core.
- ``FORWARD`` carries commands from a follower to its leader.
- ``PULL`` requests a chunk of a snapshot, and ``CHUNK`` delivers it.
- ``WANT`` asks the leader to offer its newest snapshot.
- ``EXCLUDED`` tells a member that the leader has taken it out of service because its disk was restored or cloned.
- ``MISMATCH`` reports that a message's sender or receiver had an unexpected incarnation.
- ``WHO`` asks for the current member list, and ``MEMBERS`` is the reply (``member_filter.py``).
- ``UNATTENDED`` reports that none of a follower's clients needs prompt updates (``proposing/deferred_sends.py``).
- ``REPORT`` carries a member's assessment of its own health (``health/frames.py``).
- ``VIEW`` carries the leader's assessment of every member's health.
- ``HEARTBEATS`` carries the heartbeats of many idle namespaces, and ``REPLIES`` answers them (``coalescer.py``).
- ``GATE`` carries the reason why the leader serves no clients (``gate.py``).

A replica ignores kinds of frame that it does not know. The high four bits of the first byte are the format number, and
tests/golden has reference encodings. The decoder does not trust peers to send well-formed frames, and raises
``WireError`` for any problem.

A frame does not contain the sender's peer id, because the transport has already authenticated it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import msgpack

from tauraft.core import (
    Append,
    AppendReply,
    Entry,
    EntryKind,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    Member,
    Message,
    ReadIndexReply,
    ReadIndexRequest,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)
from tauraft.fsm.codecs.codec import pack_bytes
from tauraft.storage.state_codec import snapshot_meta_from_plain, snapshot_meta_to_plain

FORMAT = 1
RAFT, FORWARD, PULL, CHUNK, EXCLUDED, MISMATCH, WHO, MEMBERS, WANT, UNATTENDED, REPORT, VIEW, HEARTBEATS, REPLIES = (
    FORMAT << 4 | kind for kind in range(14)
)
GATE = FORMAT << 4 | 14


class WireError(Exception):
    """A frame from a peer is malformed. A correct replica of this version never sends such a frame."""


_unpack_plain: Callable[[memoryview], Any] = partial(msgpack.unpackb, strict_map_key=True, max_ext_len=0)


def _int(value: Any) -> int:
    if type(value) is not int:
        raise WireError(f"expected an integer in a Raft message, got {type(value).__name__}")
    return value


def _bytes(value: Any) -> bytes:
    if type(value) is not bytes:
        raise WireError(f"expected bytes in a Raft message, got {type(value).__name__}")
    return value


def _bool(value: Any) -> bool:
    if type(value) is not bool:
        raise WireError(f"expected a boolean in a Raft message, got {type(value).__name__}")
    return value


_Head = tuple[Member, Member, int, bytes]  # sender, to, term, cluster id


# The messages below are sent for every write and read. They are encoded and decoded inline, because one function call
# per field would dominate the cost.


def _pack_append(m: Append) -> list[Any]:
    # Entry indexes are consecutive, so they are not sent.
    entries = [[entry.term, entry.kind, entry.data] for entry in m.entries]
    return [m.prev_index, m.prev_term, entries, m.commit, m.sequence]


def _unpack_append(head: _Head, body: Sequence[Any]) -> Append:
    index, prev_term, packed, commit, sequence = body
    if not type(index) is type(prev_term) is type(commit) is type(sequence) is int:
        raise WireError("malformed Append message: prev_index, prev_term, commit and sequence must be integers")
    place, entries = index, []
    for term, kind, data in packed:
        if type(term) is not int or type(data) is not bytes:
            raise WireError("malformed log entry in an Append message: expected an integer term and bytes data")
        place += 1
        entries.append(Entry(place, term, _ENTRY_KINDS[kind], data))
    return Append(*head, index, prev_term, tuple(entries), commit, sequence)


def _unpack_append_reply(head: _Head, body: Sequence[Any]) -> AppendReply:
    ok, match, hint_index, hint_term, sequence = body[:5]
    if type(ok) is not bool or not type(match) is type(hint_index) is type(hint_term) is type(sequence) is int:
        raise WireError("malformed AppendReply message: expected a boolean and four integers")
    return AppendReply(*head, ok, match, hint_index, hint_term, sequence)


def _unpack_heartbeat(head: _Head, body: Sequence[Any]) -> Heartbeat:
    commit, read_context, payload = body[:3]
    if not type(commit) is type(read_context) is int or type(payload) is not bytes:
        raise WireError("malformed Heartbeat message: expected two integers and a bytes payload")
    return Heartbeat(*head, commit, read_context, payload)


def _unpack_heartbeat_reply(head: _Head, body: Sequence[Any]) -> HeartbeatReply:
    read_context, payload = body[:2]
    if type(read_context) is not int or type(payload) is not bytes:
        raise WireError("malformed HeartbeatReply message: expected an integer and a bytes payload")
    return HeartbeatReply(*head, read_context, payload)


_ENTRY_KINDS = {kind.value: kind for kind in EntryKind}  # faster than ``EntryKind(value)``

# Message type -> (its number on the wire, the encoder of its own fields, the decoder from header and fields).
_Packer = Callable[[Any], list[Any]]
_Unpacker = Callable[[_Head, Sequence[Any]], Message]
_FORMS: dict[type[Message], tuple[int, _Packer, _Unpacker]] = {
    VoteRequest: (
        0,
        lambda m: [m.last_index, m.last_term, m.is_pre_vote, m.is_transfer],
        lambda h, b: VoteRequest(*h, _int(b[0]), _int(b[1]), _bool(b[2]), _bool(b[3])),
    ),
    VoteReply: (
        1,
        lambda m: [m.granted, m.is_pre_vote, m.commit, m.commit_term],
        lambda h, b: VoteReply(*h, _bool(b[0]), _bool(b[1]), _int(b[2]), _int(b[3])),
    ),
    Append: (2, _pack_append, _unpack_append),
    AppendReply: (
        3,
        lambda m: [m.ok, m.match, m.hint_index, m.hint_term, m.sequence],
        _unpack_append_reply,
    ),
    Heartbeat: (
        4,
        lambda m: [m.commit, m.read_context, m.payload],
        _unpack_heartbeat,
    ),
    HeartbeatReply: (
        5,
        lambda m: [m.read_context, m.payload],
        _unpack_heartbeat_reply,
    ),
    InstallSnapshot: (
        6,
        lambda m: [snapshot_meta_to_plain(m.meta)],
        lambda h, b: InstallSnapshot(*h, snapshot_meta_from_plain(b[0])),
    ),
    TimeoutNow: (7, lambda m: [], lambda h, b: TimeoutNow(*h)),
    ReadIndexRequest: (8, lambda m: [m.context], lambda h, b: ReadIndexRequest(*h, _int(b[0]))),
    ReadIndexReply: (
        9,
        lambda m: [m.context, m.index, m.payload],
        lambda h, b: ReadIndexReply(*h, _int(b[0]), _int(b[1]), _int(b[2])),
    ),
}
_UNPACKERS: dict[int, _Unpacker] = {number: unpacker for number, _, unpacker in _FORMS.values()}


_RAFT = bytes((RAFT,))
_new_tuple = tuple.__new__  # creates a named tuple without a Python-level call


def encode_message(message: Message) -> bytes:
    number, pack, _ = _FORMS[type(message)]
    return _RAFT + pack_bytes(
        [number, message.sender.incarnation, message.to.incarnation, message.term, message.cluster_id, pack(message)]
    )


def decode_message(frame: bytes, sender_peer_id: str, own_peer_id: str) -> Message:
    """Decode a Raft message from ``frame``, which starts with its kind byte. Raise ``WireError`` if it is malformed."""
    try:
        number, from_incarnation, to_incarnation, term, cluster_id, body = _unpack_plain(memoryview(frame)[1:])
        if not type(from_incarnation) is type(to_incarnation) is type(term) is int or type(cluster_id) is not bytes:
            raise WireError(
                "malformed Raft message header: expected two incarnations and a term as integers, and a cluster id "
                "as bytes"
            )
        sender = _new_tuple(Member, (sender_peer_id, from_incarnation))
        to = _new_tuple(Member, (own_peer_id, to_incarnation))
        return _UNPACKERS[number]((sender, to, term, cluster_id), body)
    except (ValueError, TypeError, KeyError, IndexError, msgpack.UnpackException) as error:
        raise WireError(f"cannot decode the Raft message: {error}") from error


def unpack(frame: bytes) -> Any:
    """Decode the msgpack value after a frame's kind byte. Raise ``WireError`` if it is malformed."""
    try:
        return _unpack_plain(memoryview(frame)[1:])
    except (ValueError, msgpack.UnpackException) as error:
        raise WireError(f"cannot decode the frame as msgpack: {error}") from error


def items(frame: bytes) -> list[Any]:
    """Decode the list after a frame's kind byte. Raise ``WireError`` if it is malformed or not a list."""
    value = unpack(frame)
    if type(value) is not list:
        raise WireError(f"expected the frame to contain a list, got {type(value).__name__}")
    return value


def fields(frame: bytes, *types: type) -> list[Any]:
    """Decode the list after a frame's kind byte. Raise ``WireError`` unless its items have exactly these ``types``."""
    values = items(frame)
    if [type(value) for value in values] != list(types):
        raise WireError(
            f"expected a frame with fields of types {[kind.__name__ for kind in types]}, got "
            f"{[type(value).__name__ for value in values[:10]]}"
        )
    return values


def pack(kind: int, value: Any) -> bytes:
    return bytes((kind,)) + pack_bytes(value)
