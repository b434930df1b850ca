"""Detects other clusters with the same namespace. If this cluster has no data, it can then join the other one.

Every member repeatedly contacts the discovered nodes that are not in its cluster (docs/internals/forming.md). A member
without a leader also contacts unknown peers that send it Raft messages. They may be new members, because the whole
membership may have been replaced during a partition. So does a member of a restored or recovered cluster. It may have kept
its peer id, and the old cluster's leader then still sends it heartbeats (SAFETY 111).

The detector acts on what it learns in five ways:

- If this cluster is empty and the other cluster takes precedence, the detector proposes ``Dissolve``.
- If both clusters have data, the detector reports the split brain in the status and the log. ``yielding`` decides
  whether this cluster serves meanwhile.
- If another member says that this cluster was dissolved, the detector stores that news in ``told``, so that the node
  can join the other cluster.
- If it meets the cluster that a recovering member has announced, the detector sets ``told`` too.
- While there is no leader, the detector adds newly met members to ``unknown_members``.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from random import Random
from typing import Final

import trio

from tauraft.discovery.discovery import Discoverer
from tauraft.errors import TauraftError
from tauraft.formation import CLUSTER_ID_BYTES, Dissolved, Formation, Outcome, PeerReport, Side, State, meet
from tauraft.limits import SECOND_NS
from tauraft.node.joining.yielding import Yielding
from tauraft.protocol.system import Dissolve
from tauraft.server.replica import Availability, Inbox, Intake, Rival, Roster, confirm_read
from tauraft.transport.transport import PeerUnreachable, Transport
from tauraft.util.addresses import is_name, split_address
from tauraft.util.logs import get_logger
from tauraft.util.recent_map import RecentMap

FIRST_PAUSE_S: Final = 1.0
LONGEST_PAUSE_S: Final = 60.0  # a node may have a thousand namespaces that each poll a dead address
FIRST_SEARCH_S: Final = 5.0  # how long a restored cluster may keep its clients waiting for peers that do not answer
SENDER_KEPT_NS: Final = 15 * SECOND_NS  # longer than the pause between an idle leader's heartbeats
AT_ONCE: Final = 4
MOST_OTHERS: Final = 32
# A node that follows a recovery records this id in place of its old cluster's. Nodes pass their records on, and the old
# cluster must not dissolve if it has survived after all (SAFETY 58).
UNNAMED: Final = bytes(CLUSTER_ID_BYTES)
_log = get_logger("tauraft.node")


class ClusterDetector:
    def __init__(
        self,
        roster: Roster,
        availability: Availability,
        intake: Intake,
        inbox: Inbox,
        formation: Formation,
        discoverers: Sequence[Discoverer],
        transport: Transport,
        random: Random,
        before: Sequence[Dissolved],
    ) -> None:
        """Set up the detector.

        ``before`` lists the dissolved clusters that this node used to belong to. The detector ignores them, because
        their remaining nodes will join this cluster too.
        """
        self.told: Dissolved | None = None
        self.was_told = trio.Event()
        self._roster, self._availability, self._intake = roster, availability, intake
        self._raft, self._clock = roster.raft, roster.clock
        self._inbox, self._formation, self._discoverers = inbox, formation, discoverers
        self._transport, self._random = transport, random
        self._before = frozenset(one.cluster_id for one in before)
        self._others: dict[str, tuple[str, ...]] = {}  # the addresses of other clusters' members, by peer id
        self._owners: dict[str, str] = RecentMap()  # the peer last met at each address that has no peer id
        self._news = trio.Event()
        # The addresses of this cluster's members that were met while there was no leader, by peer id.
        self.unknown_members: dict[str, tuple[str, ...]] = {}
        self._unknown_members: set[str] = set()  # peers that acted as members since the leader was lost
        self._senders_ns: dict[str, int] = RecentMap()  # when each peer that is not a member last sent a Raft message
        self._successors: dict[bytes, int] = {}  # the number of leader changes when each id was announced
        self._yielding = Yielding(roster, availability, intake)
        formation.met_another = self._was_greeted
        inbox.heard_unknown_member = self._heard_unknown_member

    async def run(self) -> None:
        if self._yielding.is_derived:
            with trio.move_on_after(FIRST_SEARCH_S):
                await confirm_read(self._intake)  # of two clusters that start together, the later one finds a leader
                await self.look_around()
            self._yielding.note_search(self._clock.monotonic_ns())
        pause_s = FIRST_PAUSE_S
        while True:
            with trio.move_on_after(pause_s * self._random.uniform(0.75, 1.25)):
                await self._news.wait()
                pause_s = FIRST_PAUSE_S
            self._news = trio.Event()
            began_ns = self._clock.monotonic_ns()
            await self.look_around()
            self._yielding.note_search(began_ns)
            is_watchful = self._yielding.is_watchful or bool(self._awaited_rivals())
            pause_s = FIRST_PAUSE_S if is_watchful else min(pause_s * 1.5, LONGEST_PAUSE_S)

    def await_successor(self, cluster_id: bytes) -> None:
        """Leave this cluster for ``cluster_id`` on meeting it, provided that this one has had no leader since this call."""
        if self._raft.leader is None:
            self._successors[cluster_id] = self._roster.leader_changes
            self._news.set()

    async def look_around(self, *, asks_members: bool = False) -> None:
        """Ask every known peer and address which cluster it belongs to, and wait for the answers.

        With ``asks_members``, ask this cluster's members too, because one of them may have been recovered.
        """
        peers, places = await self._found(asks_members)
        limit = trio.CapacityLimiter(AT_ONCE)

        async def greet(peer_id: str | None, addresses: tuple[str, ...]) -> None:
            async with limit:
                report = await self._formation.meet(peer_id, addresses)
            if report is None:
                # Forget the peer. When it comes back, it is discovered again or contacts this node.
                self._others.pop(peer_id or "", None)
            else:
                if peer_id is None:
                    self._owners[addresses[0]] = report.peer_id
                self._heard(report)
                self._introduce(report)

        async with trio.open_nursery() as nursery:
            for peer_id, addresses in sorted(peers.items()):
                nursery.start_soon(greet, peer_id, addresses)
            for place in places:
                nursery.start_soon(greet, None, (place,))

    async def _found(self, asks_members: bool) -> tuple[dict[str, tuple[str, ...]], list[str]]:
        """Return where to look for other clusters, as ``(addresses by peer id, addresses without a peer id)``.

        While there is a leader, this cluster's members are left out, unless they have answered for another cluster.
        """
        peers, nameless = dict(self._others), list[str]()
        for rival in self._awaited_rivals():  # one lost answer must not end the wait
            peers |= dict(rival.contacts)
        for discoverer in self._discoverers:
            for found in discoverer.look():
                if found.peer_id is not None:
                    peers[found.peer_id] = found.addresses
                else:
                    nameless += found.addresses
        ours = {self._roster.peer_id}
        for peer_id, sent_ns in self._senders_ns.items():
            if self._clock.monotonic_ns() - sent_ns < SENDER_KEPT_NS and peer_id not in self._members():
                peers.setdefault(peer_id, self._transport.known_addresses(peer_id))
        if self._raft.leader is not None:
            if asks_members:
                peers = {peer_id: self._roster.addresses_of(peer_id) for peer_id in self._members()} | peers
            else:
                ours |= self._members() - self._others.keys()
            self.unknown_members.clear()
            self._unknown_members.clear()
        else:  # contact the members too, because they may have left this cluster
            peers |= {peer_id: self._transport.known_addresses(peer_id) for peer_id in self._unknown_members}
            peers |= {peer_id: self._roster.addresses_of(peer_id) for peer_id in self._members()}
        places: list[str] = []
        for address in nameless:
            try:
                places += await self._transport.resolve(address) if is_name(address) else (address,)
            except PeerUnreachable:
                pass  # formation has already reported the unknown name
        known = {split_address(address)[0] for peer_id in ours for address in self._roster.addresses_of(peer_id)}
        return (
            {peer_id: addresses for peer_id, addresses in peers.items() if peer_id not in ours},
            [place for place in dict.fromkeys(places) if place not in known and self._owners.get(place) not in ours],
        )

    def _awaited_rivals(self) -> list[Rival]:
        """Return the rivals whose silence may open this replica's gate."""
        return self._roster.rivals.known() if self._availability.gate.reason else []

    def _members(self) -> set[str]:
        return {member.peer_id for member in self._raft.membership.all_members()}

    def _heard_unknown_member(self, peer_id: str) -> None:
        if self._yielding.is_derived:
            now_ns, before_ns = self._clock.monotonic_ns(), self._senders_ns.get(peer_id)
            self._senders_ns[peer_id] = now_ns
            if before_ns is None or now_ns - before_ns >= SENDER_KEPT_NS:
                self._news.set()
        if (
            self._raft.leader is None
            and peer_id not in self._unknown_members
            and len(self._unknown_members) < MOST_OTHERS
        ):
            self._unknown_members.add(peer_id)
            self._news.set()

    def _introduce(self, report: PeerReport) -> None:
        """Add a peer to the replica's list of accepted senders, if the peer claims to be a member of this cluster.

        This is done only while the replica knows no leader, when the replica's member list may be out of date.

        The claim need not be verified. The transport drops Raft messages from any peer without a member key, even if
        the peer is on the list (SAFETY 43).
        """
        if self._raft.leader is None and (report.cluster_id, report.state) == (self._roster.cluster_id, State.MEMBER):
            self.unknown_members[report.peer_id] = report.addresses
            if report.leader is not None:
                self.unknown_members[report.leader.peer_id] = report.leader.addresses
            self._inbox.member_filter.introduce(self.unknown_members)

    def _was_greeted(self, report: PeerReport) -> None:
        if report.peer_id not in self._others:
            self._news.set()  # contact the peer in return, because its answer has more details than its greeting
        self._heard(report)

    def _heard(self, report: PeerReport) -> None:
        for gone in report.dissolved:
            if gone.cluster_id == self._roster.cluster_id and report.peer_id in self._members():
                self.told = replace(gone, contacts=((report.peer_id, report.addresses), *gone.contacts))
                self.was_told.set()
                return
        other = report.cluster_id
        if other is not None and self._successors.get(other) == self._roster.leader_changes:
            self.told = Dissolved(UNNAMED, other, True, ((report.peer_id, report.addresses),))
            self.was_told.set()
            return
        if (
            other is None
            or other == self._roster.cluster_id
            or other in self._before
            or report.state is not State.MEMBER
        ):
            self._others.pop(report.peer_id, None)
            return
        contacts = [(report.peer_id, report.addresses)]
        if report.leader is not None and report.leader.peer_id != report.peer_id:
            contacts.append((report.leader.peer_id, report.leader.addresses))
        for peer_id, addresses in contacts:
            if peer_id in self._others or len(self._others) < MOST_OTHERS:
                self._others[peer_id] = addresses
        self._roster.rivals.is_at(other, tuple(contacts))
        if report.is_pristine is None:
            return  # the peer may be the remnant of a cluster that has no quorum
        match meet(
            Side(self._roster.cluster_id, self._roster.machine.state.is_pristine), Side(other, report.is_pristine)
        ):
            case Outcome.DISSOLVE:
                try:
                    self._intake.propose_system(Dissolve(other, tuple(contacts)))
                except TauraftError as error:  # there is no leader now; the next contact proposes it again
                    _log.debug("%s could not propose to dissolve its cluster yet: %s", self._roster.namespace, error)
            case Outcome.SPLIT:
                text = self._roster.rivals.note(other, tuple(contacts))
                if text:
                    _log.warning("%s: %s", self._roster.namespace, text)
                self._yielding.note_answer(other)
            case Outcome.STAY:
                pass  # the other cluster has just heard of this one, and will dissolve itself
