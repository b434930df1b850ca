"""Asks the cluster to admit a running member again, after it has left or may have been removed."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import trio

from tauraft.discovery.discovery import Discoverer
from tauraft.formation import Formation, KnownPeer
from tauraft.node.joining.cluster_detector import ClusterDetector
from tauraft.node.shutdown import ShutdownSequence
from tauraft.server.administration.administration import Administration
from tauraft.server.replica import Inbox, Intake, Roster, confirm_read

if TYPE_CHECKING:
    from tauraft.node.host_interface import NamespaceHost

REJOIN_ELECTIONS = 3  # after this many election timeouts without a leader, a disposable member asks to join again


class Rejoiner:
    """Each public method is a task that runs beside ``replica``."""

    def __init__(
        self,
        node: NamespaceHost,
        roster: Roster,
        intake: Intake,
        inbox: Inbox,
        formation: Formation,
        detector: ClusterDetector,
        discoverers: Sequence[Discoverer],
        shutdown: ShutdownSequence,
    ) -> None:
        self._roster, self._intake, self._inbox = roster, intake, inbox
        self._raft = roster.raft
        self._node, self._formation = node, formation
        self._detector, self._discoverers, self._shutdown = detector, discoverers, shutdown

    async def when_used_again(self, administration: Administration) -> None:
        """Rejoin the cluster if this member has left it, and a new cluster object then uses the same replica.

        The replica outlives a departure if this process runs it for a standby, or if a cluster object starts meanwhile.
        """
        while True:
            await administration.asked_to_leave.wait()
            administration.asked_to_leave = trio.Event()
            await self._shutdown.until_used_again()
            await self.until_confirmed()

    async def until_confirmed(self) -> None:
        """Ask to rejoin the cluster, in case this member was removed while it was down.

        A removed member returns as a learner. This method stops asking once the membership is confirmed, so a member
        that is removed later, while it is running, stays removed unless it is disposable.

        The membership is confirmed if this replica has caught up and is still listed as a member, or if it knows a
        leader and its request is accepted. Merely hearing from a leader is not enough: the leader may be about to
        commit a removal that was proposed before the restart.
        """
        pause_s = 2 * self._roster.timing.election_s
        while True:
            with trio.move_on_after(pause_s):
                await self._roster.has_heard_leader.wait()
                await confirm_read(self._intake)
                applied = trio.Event()
                self._intake.when_applied(self._raft.last_index, applied.set)
                await applied.wait()
                if self._roster.me in self._raft.membership.all_members():
                    return
                await trio.sleep_forever()
            had_leader = self._raft.leader is not None
            if await self._ask_to_join() and had_leader:
                return  # the leader has confirmed the membership, although this replica is still behind
            pause_s = min(pause_s * 1.5, 10.0)

    async def when_forgotten(self) -> None:
        """Ask to rejoin whenever this member has been without a leader for a while, unless it is closing.

        The member keeps its data. It cannot be sure that it was removed, and the cluster may need its vote.
        """
        while True:
            while self._raft.leader is not None:
                await self._roster.leader_lost.wait()
            await trio.sleep(REJOIN_ELECTIONS * self._roster.timing.election_s)
            if self._raft.leader is None and not self._shutdown.has_left and not self._shutdown.is_leaving:
                await self._ask_to_join()

    async def _ask_to_join(self) -> bool:
        """Ask the known peers once to admit this member, and return whether it was admitted."""
        known = {
            peer_id: KnownPeer(peer_id, row.addresses)
            for peer_id, row in sorted(self._roster.machine.system.replicas.items())
        }
        known |= {
            peer_id: KnownPeer(peer_id, addresses) for peer_id, addresses in self._detector.unknown_members.items()
        }
        for discoverer in self._discoverers:
            for found in discoverer.look():
                if found.peer_id is not None:
                    known[found.peer_id] = KnownPeer(found.peer_id, found.addresses)
        known.pop(self._roster.peer_id, None)
        members = await self._formation.ask_again(list(known.values()))
        if self._node.copy_check is not None:
            own = [address for one in members if one.peer_id == self._roster.peer_id for address in one.addresses]
            await self._node.copy_check.listed_at(own)
        self._inbox.member_filter.introduce(member.peer_id for member in members)
        return bool(members)
