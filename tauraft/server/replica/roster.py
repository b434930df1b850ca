"""What one member knows about its cluster: who leads, who the members are, and how to reach and name them."""

from __future__ import annotations

import trio

from tauraft.core import Index, Member, Membership, Raft
from tauraft.limits import LOWEST_LEVEL
from tauraft.records import dataclass
from tauraft.server.replica.clock import Clock
from tauraft.server.replica.diagnostics.refused_peers import Refusals
from tauraft.server.replica.diagnostics.rival_clusters import Rivals
from tauraft.server.replica.pacer import Timing
from tauraft.server.state_machine import ANY_DIGEST, Machine
from tauraft.transport.transport import Channel


@dataclass(frozen=True, slots=True)
class Whereabouts:
    """The addresses, host and disk that a replica announces to the cluster."""

    addresses: tuple[str, ...]
    host: str
    machine_id: str
    disk: str
    label: str = ""


@dataclass(frozen=True, slots=True)
class LeaderInfo:
    peer_id: str
    addresses: tuple[str, ...]


class Roster:
    """One member's view of its cluster, which combines Raft's membership with the members' announcements in the state."""

    def __init__(
        self,
        namespace: str,
        cluster_id: bytes,
        raft: Raft,
        machine: Machine,
        channel: Channel,
        clock: Clock,
        timing: Timing,
        whereabouts: Whereabouts,
    ) -> None:
        self.namespace, self.cluster_id, self.me, self.peer_id = namespace, cluster_id, raft.me, raft.me.peer_id
        self.raft, self.machine, self.clock, self.timing = raft, machine, clock, timing
        self.whereabouts = whereabouts
        self._channel = channel
        self.lowest_level = LOWEST_LEVEL
        self.refusals = Refusals(clock.monotonic_ns)
        self.rivals = Rivals(cluster_id, clock.monotonic_ns)
        self.removed_at: Index = 0  # another member did not list this one at that index (``is_removed``)
        self.handed_over_at: Index = 0  # the end of the log when a leader last confirmed this member's departure

        self.noted_leader: Member | None = None  # the last argument of ``note_leader``
        self.leader_changes = 0
        self.leaderless_since_ns = clock.monotonic_ns()
        self.has_heard_leader = trio.Event()
        self.leader_known = trio.Event()  # set at each change of leader, and then replaced by a new event
        self.leader_lost = trio.Event()  # set each time that no leader is known any more, and then replaced
        self.members_changed = trio.Event()  # set at each membership change, and then replaced by a new event

    @property
    def is_leader(self) -> bool:
        return self.raft.is_leader

    @property
    def is_level_too_low(self) -> bool:
        """Whether the cluster must raise its level before it does anything else (SAFETY 27)."""
        return self.machine.state.level < self.lowest_level

    @property
    def leader(self) -> LeaderInfo | None:
        leader = self.raft.leader
        return None if leader is None else LeaderInfo(leader.peer_id, self.addresses_of(leader.peer_id))

    @property
    def is_removed(self) -> bool:
        """Whether this replica knows that it is not a member, from its own log or from another member."""
        if self.raft.leader is None and self.removed_at > self.machine.applied_index:
            return True
        return self.me not in self.raft.membership.all_members()

    def is_connected(self, peer_id: str) -> bool:
        return self._channel.is_connected(peer_id)

    def seems_to_exist(self, peer_id: str) -> bool:
        """Return whether the peer's process seems to exist. Only some transports know more than ``is_connected``."""
        return bool(getattr(self._channel, "seems_to_exist", self._channel.is_connected)(peer_id))

    def addresses_of(self, peer_id: str) -> tuple[str, ...]:
        if peer_id == self.peer_id:
            return self.whereabouts.addresses
        row = self.machine.system.replicas.get(peer_id)
        return () if row is None else row.addresses

    def name_of(self, member: Member) -> str:
        """Return a readable name for a member, which starts with its host name.

        The member's label is added if it is unique on that host. If the member shares its host and has no unique label,
        the last characters of its peer id are added instead.
        """
        rows = self.machine.system.replicas
        row = rows.get(member.peer_id)
        if row is None or not row.host:
            return f"peer ...{member.peer_id[-6:]}"
        there = [other.label for other in rows.values() if other.host == row.host]
        if row.label and there.count(row.label) == 1:
            return f"{row.host} ({row.label})"
        return row.host if len(there) == 1 else f"{row.host} (peer ...{member.peer_id[-6:]})"

    def runs_all(self, member: Member) -> bool:
        """Return whether ``member`` supports the active version of every plugin.

        A member that lacks a plugin can vote but cannot lead.
        """
        row = self.machine.system.replicas.get(member.peer_id)
        return row is not None and all(
            any(one[:2] == (name, active.version) and active.digest in (ANY_DIGEST, one[2]) for one in row.supported)
            for name, active in self.machine.system.manifest.items()
        )

    def note_leader(self, leader: Member | None) -> bool:
        """Record who leads, and return whether that has changed."""
        if leader == self.noted_leader:
            return False
        self.noted_leader = leader
        if leader is None:
            self.leaderless_since_ns = self.clock.monotonic_ns()
            self.leader_lost.set()
            self.leader_lost = trio.Event()
        else:
            self.leader_changes += 1
            self.has_heard_leader.set()
            self.leader_known.set()
            self.leader_known = trio.Event()
        return True

    def note_membership(self, membership: Membership) -> list[str]:
        """Record that a membership was applied, and return the other members' peer ids."""
        changed, self.members_changed = self.members_changed, trio.Event()
        changed.set()
        peers = self.tell_where_members_are(membership)
        self.rivals.members_are(peers)
        return peers

    def tell_where_members_are(self, membership: Membership) -> list[str]:
        """Pass the other members' addresses to the transport, and return their peer ids."""
        peers = sorted({member.peer_id for member in membership.all_members()} - {self.peer_id})
        self._channel.set_members({peer_id: self.addresses_of(peer_id) for peer_id in peers})
        return peers
