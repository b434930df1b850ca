"""Decides whose frames a replica accepts: only those of members of its cluster (SAFETY 43).

A client has the same key as a member, so the transport accepts its frames, too; they must be refused here. One forged heartbeat could halt
a replica for good, and one forged command close another client's session.

Raft itself requires that a replica hears senders that it does not know: if it has missed a membership change, the leader may be one that
this change added (thesis 4.1). So a frame of an unknown sender is dropped, but makes the replica ask the members that it knows who the
members are now. A node that joins starts with the members that it was told when it was let in. If none of the members that a replica
knows is left, its node finds those of now (``node.detector``).

Pure. In: memberships as they are applied, the members that others name. Out: ``knows``, and whom to ask. Not here: incarnations
(``disk_trust``).
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from tauraft.core import Membership

ASK_EVERY_NS: Final = 1_000_000_000
MAX_INTRODUCED: Final = 1_000  # more than any cluster has members


class MemberFilter:
    """Members are known by their peer ids, which the transport has proven."""

    def __init__(self, own_peer_id: str, membership: Membership) -> None:
        self._own_peer_id = own_peer_id
        self._members = _peer_ids(membership)
        self._introduced: frozenset[str] = frozenset()
        self._asked_ns: int | None = None

    def knows(self, peer_id: str) -> bool:
        return peer_id in self._members or peer_id in self._introduced

    def applied(self, membership: Membership) -> None:
        """A membership was applied. Frames of removed members are refused from now on."""
        before, self._members = self._members, _peer_ids(membership)
        self._introduced -= before - self._members

    def introduce(self, peer_ids: Iterable[str]) -> None:
        """A member, or the one that let this node join, names the present members. An applied membership may be older than that."""
        introduced = self._introduced | frozenset(peer_ids)
        if len(introduced) <= MAX_INTRODUCED:
            self._introduced = introduced

    def whom_to_ask(self, now_ns: int) -> list[str]:
        """An unknown peer has sent a frame: the members to ask who the members are now. Empty if they were asked just
        before.
        """
        if self._asked_ns is not None and now_ns - self._asked_ns < ASK_EVERY_NS:
            return []
        self._asked_ns = now_ns
        return sorted((self._members | self._introduced) - {self._own_peer_id})


def _peer_ids(membership: Membership) -> frozenset[str]:
    return frozenset(member.peer_id for member in membership.all_members())
