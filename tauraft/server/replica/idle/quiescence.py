"""Decides when an idle replica stops its own timer and uses the node's shared one (docs/internals/idle.md).

A replica on the shared timer is *quiescent*. A quiescent leader sends its heartbeats through the node's ``Coalescer``,
at the usual idle rate. A follower accepts these coalesced heartbeats if it has applied the leader's whole log and has
no other work. They reset the same timers as ordinary heartbeats, so all timeouts stay the same.

Each replica decides for itself whether to be quiescent. A quiescent replica still handles commands, reads and messages
without delay. It returns to ordinary heartbeats when it has work to do, or when a member rejects a heartbeat or does
not reply.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Final

from tauraft.core import Member, Raft
from tauraft.limits import SECOND_NS
from tauraft.server.replica.clock import ClusterClock
from tauraft.server.replica.health.monitor import HealthMonitor
from tauraft.server.replica.heartbeats import MemberSays
from tauraft.server.replica.idle.coalescer import REFUSED, BriefHeartbeat, BriefReply, Coalescer
from tauraft.server.replica.leadership import Leadership
from tauraft.server.replica.pacer import IDLE_PACE, Pacer
from tauraft.server.replica.proposing.proposer import Proposer
from tauraft.transport.transport import Channel

# A quiescent leader performs an ordinary tick at least this often, for the maintenance that depends on time alone, such
# as comparing the replicas' checksums and checking the wall clock.
REFRESH_NS: Final = 30 * SECOND_NS
# A quiescent replica checks this often for the rare work that does not wake it, such as announcing a new address.
# Checking at every heartbeat would make heartbeats expensive.
RECHECK_NS: Final = 2 * SECOND_NS
AFTER_REFUSAL_NS: Final = 2 * SECOND_NS  # a member that refused a coalesced heartbeat gets ordinary ones for this long


class Quiescence:
    """Moves one replica onto its node's shared heartbeat timer (``Coalescer``) while it is idle, and back again.

    ``has_work`` returns whether the replica has anything to do at its next tick, apart from Raft itself. ``wake`` makes
    the replica process its pending work. ``boot`` identifies this process in heartbeat replies.
    """

    def __init__(
        self,
        coalescer: Coalescer,
        namespace: str,
        raft: Raft,
        pacer: Pacer,
        proposer: Proposer,
        cluster_clock: ClusterClock,
        health: HealthMonitor,
        channel: Channel,
        boot: int,
        *,
        has_work: Callable[[], bool],
        wake: Callable[[], object],
    ) -> None:
        self.coalescer, self.namespace, self.pacer, self.channel = coalescer, namespace, pacer, channel
        self.followers: Sequence[str] = ()  # the peers that get this leader's coalesced heartbeats
        self.recheck_ns = 0  # the replica is known to be idle until this time; each of its turns resets this
        self._raft, self._proposer, self._cluster_clock, self._boot = raft, proposer, cluster_clock, boot
        self._health, self._has_work, self._wake = health, has_work, wake
        # These describe the moment at which this replica last became quiescent as a leader.
        self._leadership: Leadership | None = None
        self._members: dict[str, Member] = {}
        self._last_index = 0
        self._refresh_ns = 0
        self._not_before_ns = 0

    # On the leader.

    def leader_ticked(self, leadership: Leadership, now_ns: int) -> None:
        """Switch an idle leader to combined heartbeats, if possible.

        A combined heartbeat is one message to a peer that covers all idle namespaces of this node.

        A follower accepts combined heartbeats only once it knows that the whole log is committed. Call this right after
        each tick of the leader, because the tick has just sent the commit index to the followers.
        """
        raft, coalescer = self._raft, self.coalescer
        if not coalescer.is_worthwhile or now_ns < self._not_before_ns or not self._is_leader_idle(leadership):
            return
        members = {member.peer_id: member for member in sorted(raft.membership.all_members()) if member != raft.me}
        if not self._are_answering(leadership, members):
            return
        self._leadership, self._members, self.followers = leadership, members, list(members)
        # Offset the refresh by the random boot id, so that a node's namespaces do not all refresh at the same beat.
        self._last_index, self._refresh_ns = raft.last_index, now_ns + REFRESH_NS - self._boot % (REFRESH_NS // 4)
        self.pacer.quiesce_until(coalescer.next_beat_ns(now_ns))
        coalescer.keep_time_for(self)

    def _is_leader_idle(self, leadership: Leadership) -> bool:
        return self._raft.is_quiet and not leadership.is_comparing_states and not self._has_work()

    def _is_still_idle(self, now_ns: int) -> bool:
        """Return whether the replica still has no work. The full check is expensive, so its result is cached."""
        if now_ns < self.recheck_ns and not self._health.is_due:
            return True
        is_idle = self._raft.is_quiet and not self._has_work()
        self.recheck_ns = now_ns + RECHECK_NS if is_idle else 0
        return is_idle

    def beat(self, now_ns: int) -> BriefHeartbeat | None:
        """Perform one tick of an idle replica, and return the heartbeat to send, if any.

        The idle replicas of a node share one timer, which calls this method. A replica that is no longer idle switches
        back to its own timer, and the result is None.
        """
        raft, leadership = self._raft, self._leadership
        if not raft.is_leader:
            self._wait_for_leader(now_ns)
            return None
        if leadership is None or not self._may_stay(leadership, now_ns):
            self._resume()
            return None
        raft.tick_quietly(IDLE_PACE)
        if not raft.is_leader:
            self._resume()
            return None
        cluster_now_ns = leadership.start_round(now_ns)
        self._health.heartbeats_sent(now_ns)
        # The leader counts its own heartbeat as contact with the leader.
        self._health.heard_leader(self._last_index, now_ns)
        next_beat_ns = self.coalescer.next_beat_ns(now_ns)
        self.pacer.quiesce_until(next_beat_ns)
        # Check the plugins' timers at every beat, because a timer's local deadline is known only when the cluster's
        # clock is close to it.
        if self._proposer.next_deadline_ns(now_ns) <= next_beat_ns + self.coalescer.interval_ns:
            self._wake()
        return BriefHeartbeat(
            self.namespace, raft.cluster_id, raft.term, leadership.rounds.number, self._last_index, cluster_now_ns
        )

    def _may_stay(self, leadership: Leadership, now_ns: int) -> bool:
        raft = self._raft
        if raft.term != leadership.term or raft.log.last_index != self._last_index or now_ns >= self._refresh_ns:
            return False
        is_idle = not leadership.is_comparing_states and self._is_still_idle(now_ns)
        return is_idle and self._are_answering(leadership, self._members)

    def _are_answering(self, leadership: Leadership, members: Mapping[str, Member]) -> bool:
        """Return whether all members have answered within about an election timeout.

        The limit is generous on purpose. With a stricter limit, each short stall of a node would switch all its
        namespaces to ordinary heartbeats, and that load could cause the next stall.
        """
        late_rounds = self._raft.config.election_ticks // IDLE_PACE
        return leadership.rounds.have_answered(members.values(), leadership.rounds.number - late_rounds)

    def hear_reply(self, sender: str, reply: BriefReply, monotonic_ns: int, wall_ns: int, now_ns: int) -> None:
        """Record a reply to a coalesced heartbeat. ``monotonic_ns`` and ``wall_ns`` are the sender's clock readings."""
        raft, leadership, member = self._raft, self._leadership, self._members.get(sender)
        if leadership is None or member is None or not (raft.is_leader and self.pacer.is_quiescent):
            return
        if reply.cluster_id != raft.cluster_id or not reply.term == leadership.term == raft.term:
            return
        if reply.boot != leadership.rounds.boot_of(member):
            # The member refused the heartbeat, or the reply came from a different process. Switch to ordinary
            # heartbeats, whose replies show the reason.
            self._not_before_ns = now_ns + AFTER_REFUSAL_NS
            self._resume()
            return
        raft.peer_at_work(sender)
        says = MemberSays(reply.round, monotonic_ns, wall_ns, reply.boot, self._last_index, False)
        leadership.heard_clocks(member, says, now_ns)
        self._health.heard_follower(member, says, now_ns)

    # On a follower.

    def hear_heartbeat(self, sender: str, heartbeat: BriefHeartbeat, now_ns: int) -> int:
        """Handle a coalesced heartbeat.

        If the heartbeat is accepted, return the value for the reply, which is this process's boot id. Otherwise return
        ``REFUSED``, which asks the leader to send ordinary heartbeats again.
        """
        raft = self._raft
        leader = raft.leader
        if leader is None or leader.peer_id != sender or raft.is_leader:
            return REFUSED
        if (heartbeat.cluster_id, heartbeat.term) != (raft.cluster_id, raft.term):
            return REFUSED
        # Even a heartbeat that will be refused shows that the leader is alive, and carries the cluster time.
        raft.peer_at_work(sender)
        self._cluster_clock.saw(heartbeat.term, heartbeat.now_ns)
        self._health.heard_leader(heartbeat.last_index, now_ns)
        if heartbeat.last_index != raft.log.last_index or not self._is_still_idle(now_ns):
            return REFUSED
        raft.tick_quietly(1)  # tick once, as for an ordinary heartbeat
        if not self.pacer.is_quiescent:
            self.coalescer.keep_time_for(self)
        self.pacer.heard_brief_heartbeat(now_ns)
        return self._boot

    def _wait_for_leader(self, now_ns: int) -> None:
        """Advance the election timer, because the leader's heartbeat is late."""
        self._raft.tick_quietly(self.pacer.ticks_due(now_ns, may_idle=lambda: False))
        if self._raft.is_quiet and not self._has_work():
            self.pacer.is_quiescent = True
        else:
            self._resume()

    def peer_closed(self, now_ns: int) -> None:
        """Return to ordinary heartbeats for a while after a peer has disconnected."""
        self._not_before_ns = now_ns + AFTER_REFUSAL_NS
        if self.pacer.is_quiescent:
            self._resume()

    def _resume(self) -> None:
        self.pacer.is_quiescent, self.recheck_ns = False, 0
        self._wake()
