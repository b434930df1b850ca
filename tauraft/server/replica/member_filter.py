"""Ensures that a replica accepts frames only from members of its own cluster (SAFETY 43).

A client may have the same cluster key as a member, so the transport accepts the client's frames. This filter must
reject them: one forged heartbeat could halt a replica permanently, and one forged command could close another client's
session.

However, an unknown sender may be legitimate. If this replica has missed a membership change, its leader may be a member
that the change added (Raft thesis 4.1). So when the replica drops a frame from an unknown sender, it also asks the
members that it knows for the current member list.

A joining node starts with the member list that it received when it was admitted. A node may find that all members on
its list have left the cluster. ``node.joining.cluster_detector`` then searches for the current members.

This module does no I/O, and checks only peer ids. ``disk_trust`` detects a member that kept its peer id but lost its
data.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from tauraft.core import Membership

ASK_EVERY_NS: Final = 1_000_000_000
MAX_INTRODUCED: Final = 1_000  # more than any cluster has members


class MemberFilter:
    """The set of peer ids from which a replica accepts frames. The transport has already authenticated these ids."""

    def __init__(self, own_peer_id: str, membership: Membership) -> None:
        self._own_peer_id = own_peer_id
        self._members = _peer_ids(membership)
        self._introduced: frozenset[str] = frozenset()
        self._asked_ns: int | None = None

    def knows(self, peer_id: str) -> bool:
        return peer_id in self._members or peer_id in self._introduced

    def applied(self, membership: Membership) -> None:
        """Update the filter after a membership change is applied, so that frames from removed members are rejected."""
        before, self._members = self._members, _peer_ids(membership)
        self._introduced -= before - self._members

    def introduce(self, peer_ids: Iterable[str]) -> None:
        """Also accept ``peer_ids``, which a trusted member has reported as the current members.

        This replica's applied membership may be out of date.
        """
        introduced = self._introduced | frozenset(peer_ids)
        if len(introduced) <= MAX_INTRODUCED:
            self._introduced = introduced

    def whom_to_ask(self, now_ns: int) -> list[str]:
        """Return the peers to ask for the current member list, after an unknown peer has sent a frame.

        Return an empty list if they were asked within the last second.
        """
        if self._asked_ns is not None and now_ns - self._asked_ns < ASK_EVERY_NS:
            return []
        self._asked_ns = now_ns
        return sorted((self._members | self._introduced) - {self._own_peer_id})


def _peer_ids(membership: Membership) -> frozenset[str]:
    return frozenset(member.peer_id for member in membership.all_members())
