"""Combines the heartbeats of a node's idle namespaces into one message for each peer (docs/internals/idle.md).

Idle (*quiescent*) replicas stop their own timers and share the timer of the node's ``Coalescer``, so the node wakes
once for all of them. Each firing of the shared timer is a *beat*. At each beat, the coalescer collects a
``BriefHeartbeat`` from each idle leader and sends one batch to each peer. The peer's coalescer passes each heartbeat to
the right replica, and sends the replies back as one batch.

Each batch travels over the connection of one of its namespaces, so transports need no special support.

``quiescence`` decides whether a replica is idle, and handles its heartbeats.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final, NamedTuple, Protocol, get_type_hints

import trio

from tauraft.limits import SECOND_NS
from tauraft.server.replica import wire
from tauraft.server.replica.clock import Clock
from tauraft.server.replica.pacer import IDLE_PACE, Pacer, Timing
from tauraft.transport.transport import Channel

AT_ONCE: Final = 128  # how many replicas are served before other tasks may run; this takes a few milliseconds
REFUSED: Final = -1  # the value of ``BriefReply.boot`` that refuses a coalesced heartbeat


class BriefHeartbeat(NamedTuple):
    """An idle leader's heartbeat, which says that it still leads in ``term`` and has committed up to ``last_index``."""

    namespace: str
    cluster_id: bytes
    term: int
    round: int
    last_index: int
    now_ns: int  # the cluster's clock


class BriefReply(NamedTuple):
    """A follower's reply to a ``BriefHeartbeat``.

    ``boot`` is the id of the follower's process, which changes at each restart. The special value ``REFUSED`` asks the
    leader to send this follower ordinary heartbeats instead.
    """

    namespace: str
    cluster_id: bytes
    term: int
    round: int
    boot: int


class CoalescedReplica(Protocol):
    """The interface through which the shared heartbeat timer calls a replica. See ``quiescence.Quiescence``."""

    namespace: str
    pacer: Pacer
    channel: Channel
    followers: Sequence[str]

    def beat(self, now_ns: int) -> BriefHeartbeat | None: ...

    def hear_heartbeat(self, sender: str, heartbeat: BriefHeartbeat, now_ns: int) -> int: ...

    def hear_reply(self, sender: str, reply: BriefReply, monotonic_ns: int, wall_ns: int, now_ns: int) -> None: ...


class Coalescer:
    """Runs one shared heartbeat timer for all idle replicas of a node, and batches their heartbeats."""

    def __init__(self, clock: Clock, timing: Timing) -> None:
        self.interval_ns = IDLE_PACE * int(timing.heartbeat_s * SECOND_NS)
        self._clock = clock
        self._replicas: dict[str, CoalescedReplica] = {}
        self._quiescent: dict[str, CoalescedReplica] = {}
        self._is_needed = trio.Event()

    @contextmanager
    def serving(self, replica: CoalescedReplica) -> Iterator[None]:
        """Route coalesced heartbeats and replies for ``replica``'s namespace to ``replica``, until the block exits."""
        self._replicas[replica.namespace] = replica
        try:
            yield
        finally:
            del self._replicas[replica.namespace]
            self._quiescent.pop(replica.namespace, None)

    @property
    def is_worthwhile(self) -> bool:
        """Whether coalescing heartbeats saves anything, which requires the node to have more than one replica."""
        return len(self._replicas) > 1

    def next_beat_ns(self, now_ns: int) -> int:
        return (now_ns // self.interval_ns + 1) * self.interval_ns

    def keep_time_for(self, replica: CoalescedReplica) -> None:
        """Drive an idle replica from the shared timer, by calling ``replica.beat`` whenever its next tick is due.

        This continues until the replica stops being idle. The caller must ensure that the replica's next tick is not
        due before the shared timer next fires.
        """
        self._quiescent[replica.namespace] = replica
        self._is_needed.set()

    async def run(self) -> None:
        while True:
            while not self._quiescent:
                self._is_needed = trio.Event()
                await self._is_needed.wait()
            now_ns = self._clock.monotonic_ns()
            due_ns = min([self.next_beat_ns(now_ns), *[one.pacer.next_tick_ns for one in self._quiescent.values()]])
            # Round up to a microsecond, because waking slightly too early would cause a busy loop.
            await trio.sleep(max(0, math.ceil((due_ns - now_ns) / 1_000)) / 1e6)
            namespaces = list(self._quiescent)
            for start in range(0, len(namespaces), AT_ONCE):
                if start:
                    await trio.lowlevel.checkpoint()
                self._beat(namespaces[start : start + AT_ONCE])

    def _beat(self, namespaces: Sequence[str]) -> None:
        now_ns = self._clock.monotonic_ns()
        frames: defaultdict[str, list[BriefHeartbeat]] = defaultdict(list)
        for namespace in namespaces:
            replica = self._quiescent.get(namespace)
            if replica is None:
                continue
            pacer = replica.pacer
            if pacer.is_quiescent and now_ns >= pacer.next_tick_ns and (heartbeat := replica.beat(now_ns)) is not None:
                for peer_id in replica.followers:
                    frames[peer_id].append(heartbeat)
            if not pacer.is_quiescent:
                del self._quiescent[namespace]
        for peer_id, heartbeats in frames.items():
            # Rotate through the namespaces' channels. If one replica on the peer is broken, only the batches that are
            # sent over its channel are lost.
            carrier = heartbeats[now_ns // self.interval_ns % len(heartbeats)].namespace
            self._replicas[carrier].channel.send(peer_id, wire.pack(wire.HEARTBEATS, heartbeats))

    def take_frame(self, sender: str, frame: bytes, channel: Channel) -> None:
        """Handle a batch of coalesced heartbeats or replies from ``channel``. Raise ``WireError`` if it is malformed.

        Arrival on ``channel`` proves only that the sender belongs to that channel's namespace. Each replica in the
        batch therefore checks for itself that the sender is a member of its cluster.
        """
        now_ns, replicas = self._clock.monotonic_ns(), self._replicas
        if frame[0] == wire.HEARTBEATS:
            replies = []
            for heartbeat in _decode(BriefHeartbeat, wire.items(frame)):
                replica = replicas.get(heartbeat.namespace)
                boot = REFUSED if replica is None else replica.hear_heartbeat(sender, heartbeat, now_ns)
                replies.append([heartbeat.namespace, heartbeat.cluster_id, heartbeat.term, heartbeat.round, boot])
            channel.send(sender, wire.pack(wire.REPLIES, [now_ns, self._clock.wall_ns(), replies]))
            return
        monotonic_ns, wall_ns, rows = wire.fields(frame, int, int, list)
        for reply in _decode(BriefReply, rows):
            replica = replicas.get(reply.namespace)
            if replica is not None:
                replica.hear_reply(sender, reply, monotonic_ns, wall_ns, now_ns)


_TYPES_OF: Final = {kind: list(get_type_hints(kind).values()) for kind in (BriefHeartbeat, BriefReply)}


def _decode[R: (BriefHeartbeat, BriefReply)](kind: type[R], rows: list[Any]) -> list[R]:
    types = _TYPES_OF[kind]
    for row in rows:
        if type(row) is not list or list(map(type, row)) != types:
            raise wire.WireError(f"expected a list with the fields of {kind.__name__}, got {row!r:.100}")
    return list(map(kind._make, rows))
