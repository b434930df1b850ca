"""Queues the frames that a replica receives, checks who sent them, and passes each to the part that handles it.

Frames from peers that are not members are dropped (``member_filter``), and so are Raft messages for another cluster or
for another incarnation of this member (SAFETY 14). The inbox itself handles the frames that concern the identity of
members. Raft messages go to the core, and every other kind of frame goes to its entry in a table of handlers.

``wire`` defines the kinds of frame, and ``replica`` decides when the inbox is processed.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from tauraft.core import AcknowledgedEntriesLost, Append, AppendReply, Heartbeat, HeartbeatReply, Member, Message, Raft
from tauraft.server.replica import wire
from tauraft.server.replica.clock import Clock
from tauraft.server.replica.disk_trust import MOVE_AWAY, DiskTrust
from tauraft.server.replica.member_filter import MemberFilter
from tauraft.server.state_machine import BatchError
from tauraft.transport.transport import Channel
from tauraft.util.logs import get_logger

_log = get_logger("tauraft.node")


class Inbox:
    """The input from other members that waits for a replica's next turn. Callers append to its three lists.

    Args:
        handlers: The function for each kind of frame that another part handles. It gets the sender and the frame.
        hear: Sees each Raft message before the core does, except those of ordinary writes and reads. It returns the
            payload of the core's reply, or None to keep the message from the core.
        halt: Halts the replica permanently for the given reason, and raises.
    """

    def __init__(
        self,
        me: Member,
        cluster_id: bytes,
        raft: Raft,
        channel: Channel,
        clock: Clock,
        trust: DiskTrust,
        *,
        handlers: Mapping[int, Callable[[str, bytes], object]],
        hear: Callable[[Message], bytes | None],
        halt: Callable[[str], object],
    ) -> None:
        self.frames: list[tuple[str, Sequence[bytes]]] = []  # with their senders
        self.held: list[Message] = []  # snapshot offers whose files have arrived, waiting for the core
        self.closed: list[str] = []  # peers whose stream has ended
        self.member_filter = MemberFilter(me.peer_id, raft.membership)
        # Called with the peer id of any sender that acts as a member but is not known as one.
        self.heard_unknown_member: Callable[[str], object] = lambda peer_id: None
        self._me, self._cluster_id = me, cluster_id
        self._raft, self._channel, self._clock, self._trust = raft, channel, clock, trust
        self._hear, self._halt = hear, halt
        self._handlers: dict[int, Callable[[str, bytes], object]] = {
            wire.RAFT: self._take_message,
            wire.EXCLUDED: self._take_excluded,
            wire.MISMATCH: self._take_mismatch,
            wire.WHO: self._answer_who,
            wire.MEMBERS: self._take_members,
            **handlers,
        }

    def process(self) -> None:
        """Handle everything that is waiting. The end of a peer's stream is handled after that peer's frames."""
        while self.frames or self.held:
            received, self.frames = self.frames, []
            held, self.held = self.held, []
            for message in held:
                self._raft.step(message)
            for sender, frames in received:
                for frame in frames:
                    self._take_frame(sender, frame)
        while self.closed:
            leader, peer_id = self._raft.leader, self.closed.pop()
            if leader is not None and leader.peer_id == peer_id and leader != self._me:
                self._raft.leader_connection_lost()  # the leader's process has probably died, so campaign at once

    def _take_frame(self, sender: str, frame: bytes) -> None:
        if not self.member_filter.knows(sender):
            self.heard_unknown_member(sender)
            for member in self.member_filter.whom_to_ask(self._clock.monotonic_ns()):
                self._channel.send(member, wire.pack(wire.WHO, [self._cluster_id]))
            return
        handler = self._handlers.get(frame[0]) if frame else None
        if handler is None:
            return
        try:
            handler(sender, frame)
        except (wire.WireError, BatchError) as error:
            _log.warning("dropped a malformed frame from peer %s: %s", sender, error)

    def _take_message(self, sender: str, frame: bytes) -> None:
        message = wire.decode_message(frame, sender, self._me.peer_id)
        if message.cluster_id != self._cluster_id:
            return
        if message.to != self._me:
            self._answer_mismatch(message.sender)
            return
        if self._trust.is_another_disk(message.sender):
            self._answer_mismatch(message.sender)
        # The messages of ordinary writes and reads go straight to the Raft core, without further handling.
        is_for_core = isinstance(message, (Append, AppendReply)) or (
            isinstance(message, (Heartbeat, HeartbeatReply)) and not message.payload
        )
        reply_payload = b"" if is_for_core else self._hear(message)
        if reply_payload is None:
            return
        try:
            self._raft.step(message, reply_payload)
        except AcknowledgedEntriesLost as lost:
            self._halt(
                f"{lost}: its disk was probably restored from a backup or copied from another member. {MOVE_AWAY}"
            )

    def _answer_mismatch(self, sender: Member) -> None:
        known = self._trust.mismatch_to_tell(sender, self._clock.monotonic_ns())
        if known is not None:
            told = [self._cluster_id, self._me.incarnation, sender.incarnation, known]
            self._channel.send(sender.peer_id, wire.pack(wire.MISMATCH, told))

    def _take_mismatch(self, sender: str, frame: bytes) -> None:
        cluster_id, theirs, mine, known = wire.fields(frame, bytes, int, int, int)
        if (cluster_id, mine) == (self._cluster_id, self._me.incarnation):
            self._trust.hear_mismatch(sender, theirs, known)

    def _take_excluded(self, sender: str, frame: bytes) -> None:
        cluster_id, incarnation, text = wire.fields(frame, bytes, int, str)
        leader = self._raft.leader
        is_for_me = (cluster_id, incarnation) == (self._cluster_id, self._me.incarnation)
        if is_for_me and leader and leader.peer_id == sender:
            self._halt(text)

    def _answer_who(self, sender: str, frame: bytes) -> None:
        members = sorted(member.peer_id for member in self._raft.membership.all_members())
        self._channel.send(sender, wire.pack(wire.MEMBERS, [self._cluster_id, members]))

    def _take_members(self, sender: str, frame: bytes) -> None:
        cluster_id, peer_ids = wire.fields(frame, bytes, list)
        if cluster_id == self._cluster_id and all(type(peer_id) is str for peer_id in peer_ids):
            self.member_filter.introduce(peer_ids)
