"""Encodes the log's metadata: Raft's hard state, the membership and the position of a snapshot.

The values are msgpack arrays. Sets are sorted, so equal values have equal bytes (see tests/golden/). The log store,
snapshot manifests and Raft messages all use these encodings, so changing one requires a new format number in each.
"""

from __future__ import annotations

from dataclasses import field
from typing import Any

import msgpack

from tauraft.core import (
    HardState,
    Index,
    Member,
    Membership,
    SnapshotMeta,
    Term,
)
from tauraft.records import dataclass


@dataclass(frozen=True, slots=True)
class LogState:
    """The metadata of a log, which is everything that it stores apart from the entries."""

    last_index: Index = 0
    base: Index = 0
    base_term: Term = 0
    hard_state: HardState = field(default_factory=HardState)
    snapshot: SnapshotMeta | None = None
    is_tail_suspect: bool = False


def pack(value: Any) -> bytes:
    packed: bytes = msgpack.packb(value, use_bin_type=True)
    return packed


def unpack(data: bytes) -> Any:
    """Decode msgpack. Raise ``ValueError`` unless ``data`` is exactly one msgpack value."""
    try:
        return msgpack.unpackb(data, raw=False, strict_map_key=True)
    except ValueError:
        raise
    except msgpack.UnpackException as error:
        raise ValueError(f"the data is not valid msgpack: {error}") from error


_pack_plain = msgpack.Packer(use_bin_type=True).pack  # reused, because ``packb`` creates a packer for each call


def encode_hard_state(hard_state: HardState) -> bytes:
    """Encode Raft's hard state.

    This is a faster ``pack(hard_state_to_plain(hard_state))``, because every append needs it.
    """
    packed: bytes = _pack_plain([hard_state.term, hard_state.vote, hard_state.commit])
    return packed


def hard_state_to_plain(hard_state: HardState) -> list[Any]:
    vote = hard_state.vote
    return [hard_state.term, None if vote is None else [vote.peer_id, vote.incarnation], hard_state.commit]


def hard_state_from_plain(plain: Any) -> HardState:
    term, vote, commit = plain
    return HardState(term, None if vote is None else Member(vote[0], vote[1]), commit)


def membership_to_plain(membership: Membership) -> list[Any]:
    groups = (membership.voters, membership.outgoing, membership.learners, membership.learners_next)
    return [[[member.peer_id, member.incarnation] for member in sorted(group)] for group in groups] + [
        membership.auto_leave
    ]


def membership_from_plain(plain: Any) -> Membership:
    """Build a ``Membership`` from decoded msgpack data, which may come from another replica.

    Raise ``ValueError`` or ``TypeError`` if the data is malformed.
    """
    *groups, auto_leave = plain
    if len(groups) != 4 or type(auto_leave) is not bool:
        raise ValueError("malformed membership: expected four lists of members and a bool")
    voters, outgoing, learners, learners_next = (frozenset(map(_member_from_plain, group)) for group in groups)
    return Membership(voters, outgoing, learners, learners_next, auto_leave)


def _member_from_plain(plain: Any) -> Member:
    peer_id, incarnation = plain
    if type(peer_id) is not str or type(incarnation) is not int:
        raise ValueError(
            "malformed member in the stored Raft membership: expected a (str, int) pair, got "
            f"({type(peer_id).__name__}, {type(incarnation).__name__})"
        )
    return Member(peer_id, incarnation)


def snapshot_meta_to_plain(meta: SnapshotMeta) -> list[Any]:
    return [meta.index, meta.term, membership_to_plain(meta.membership), meta.id]


def snapshot_meta_from_plain(plain: Any) -> SnapshotMeta:
    """Build a ``SnapshotMeta`` from decoded msgpack data. Raise ``ValueError`` or ``TypeError`` if it is malformed."""
    index, term, membership, identifier = plain
    if type(index) is not int or type(term) is not int or type(identifier) is not bytes:
        raise ValueError("malformed snapshot metadata: expected an int index, an int term and a bytes id")
    return SnapshotMeta(index, term, membership_from_plain(membership), identifier)


def log_state_to_plain(state: LogState) -> list[Any]:
    return [
        state.last_index,
        state.base,
        state.base_term,
        hard_state_to_plain(state.hard_state),
        None if state.snapshot is None else snapshot_meta_to_plain(state.snapshot),
        state.is_tail_suspect,
    ]


def log_state_from_plain(plain: Any) -> LogState:
    last_index, base, base_term, hard_state, snapshot, is_tail_suspect = plain
    return LogState(
        last_index,
        base,
        base_term,
        hard_state_from_plain(hard_state),
        None if snapshot is None else snapshot_meta_from_plain(snapshot),
        is_tail_suspect,
    )
