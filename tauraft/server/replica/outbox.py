"""Sends the Raft core's messages to the other members."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from tauraft.core import InstallSnapshot, Message, Raft, ReadIndexReply
from tauraft.server.replica import wire
from tauraft.server.replica.clock import ClusterClock
from tauraft.server.replica.leading import Leading
from tauraft.server.replica.snapshots.mover import SnapshotMover
from tauraft.transport.transport import Channel


class Outbox:
    """Encodes messages for the channel, which buffers them until the end of the turn or a ``flush``."""

    def __init__(
        self, raft: Raft, channel: Channel, leading: Leading, cluster_clock: ClusterClock, snapshots: SnapshotMover
    ) -> None:
        self._raft, self._channel, self._leading = raft, channel, leading
        self._cluster_clock, self._snapshots = cluster_clock, snapshots

    def send(self, messages: Sequence[Message]) -> None:
        for message in messages:
            if isinstance(message, ReadIndexReply) and message.term == self._raft.term and self._leading.current():
                message = replace(message, payload=self._cluster_clock.tell())
            sent = self._channel.send(message.to.peer_id, wire.encode_message(message))
            if not sent:
                self._raft.report_unreachable(message.to)
            if isinstance(message, InstallSnapshot):
                self._snapshots.offered(message.to, message.meta)

    def flush(self) -> None:
        """Send the buffered frames now instead of at the end of the turn, and then resume buffering."""
        self._channel.flush()
        self._channel.cork()

    def send_now(self, messages: Sequence[Message]) -> None:
        """Send Raft messages immediately, without waiting for the current round of processing to end."""
        self.send(messages)
        self.flush()
