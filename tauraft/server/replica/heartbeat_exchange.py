"""Acts on the payloads of heartbeats and their replies: clocks, last log indexes and digests (``heartbeats``)."""

from __future__ import annotations

from collections.abc import Callable

from tauraft.core import Heartbeat, HeartbeatReply
from tauraft.server.replica import heartbeats, wire
from tauraft.server.replica.applying import Applying
from tauraft.server.replica.clock import ClusterClock
from tauraft.server.replica.disk_trust import DiskTrust, Finding
from tauraft.server.replica.health.monitor import HealthMonitor
from tauraft.server.replica.heartbeats import LeaderSays, MemberSays
from tauraft.server.replica.leading import Leading
from tauraft.server.replica.pacer import Pacer
from tauraft.server.replica.proposing.deferred_sends import DeferredSends
from tauraft.server.replica.result_check import ResultCheck
from tauraft.server.replica.roster import Roster
from tauraft.server.replica.stored_log import StoredLog
from tauraft.server.state_machine import Verdict
from tauraft.transport.transport import Channel


class HeartbeatExchange:
    """Passes each fact in a payload to the part that needs it.

    ``boot`` is a random number that identifies this run of the replica. ``halt`` halts it permanently, and raises.
    """

    def __init__(
        self,
        roster: Roster,
        log: StoredLog,
        channel: Channel,
        cluster_clock: ClusterClock,
        leading: Leading,
        pacer: Pacer,
        deferred: DeferredSends,
        trust: DiskTrust,
        results: ResultCheck,
        applying: Applying,
        health: HealthMonitor,
        *,
        boot: int,
        halt: Callable[[str], object],
    ) -> None:
        self._raft, self._machine, self._clock = roster.raft, roster.machine, roster.clock
        self._cluster_id, self._log, self._channel, self._cluster_clock = roster.cluster_id, log, channel, cluster_clock
        self._leading, self._pacer, self._deferred, self._trust = leading, pacer, deferred, trust
        self._results, self._applying, self._health, self._boot, self._halt = results, applying, health, boot, halt

    def hear_heartbeat(self, message: Heartbeat) -> bytes:
        """Process the payload of a leader's heartbeat, and return the payload for the reply."""
        if not message.payload or message.term < self._raft.term:
            return b""
        self._pacer.heard_leader()
        if self._deferred.may_lag():
            self._channel.send(message.sender.peer_id, wire.pack(wire.UNATTENDED, []))
        says = heartbeats.decode(LeaderSays, message.payload)
        self._cluster_clock.saw(message.term, says.now_ns)
        self._act_on_verdict(Verdict(says.verdict, says.digest) if says.verdict else None)
        self._trust.leader_has(message.term, says.last_index)
        self._results.heard_leader(message.term, says.last_index)
        self._health.heard_leader(says.last_index, self._clock.monotonic_ns())
        checkpoints = self._machine.answers.checkpoints
        checkpoint, digest = checkpoints.answer(says.asked) if self._applying.compares_digests else (0, b"")
        last_index = self._log.last_index()
        if self._raft.may_hold_replaced_entries(message.term):
            last_index = min(last_index, self._raft.commit)
        mine = MemberSays(
            says.round, self._clock.monotonic_ns(), self._clock.wall_ns(), self._boot, last_index,
            self._trust.is_tail_suspect, checkpoint, digest,
        )  # fmt: skip
        return mine.encode()

    def hear_reply(self, message: HeartbeatReply) -> None:
        leadership = self._leading.current()
        if not message.payload or leadership is None or message.term != leadership.term:
            return
        says, member = heartbeats.decode(MemberSays, message.payload), message.sender
        self._health.heard_follower(member, says, self._clock.monotonic_ns())
        match leadership.heard(member, says, self._clock.monotonic_ns()):
            case Finding.LOST_TAIL:
                self._raft.forget_progress(member)
            case Finding.RESTORED | Finding.CLONED as finding:
                told = [self._cluster_id, member.incarnation, self._trust.exclude(member, finding)]
                self._channel.send(member.peer_id, wire.pack(wire.EXCLUDED, told))
        self._act_on_verdict(leadership.verdict)

    def _act_on_verdict(self, verdict: Verdict | None) -> None:
        why = self._applying.compare_with_majority(verdict)
        if why:
            self._halt(why)
