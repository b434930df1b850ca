"""Turns queued commands and due timers into log entries, while this replica is the leader.

The inputs are the commands of local callers and other replicas, the state machine's timers and the cluster's clock. The
outputs are proposals to the Raft core and the time at which to run again (``next_deadline_ns``). The decoded messages
of each entry are kept until it is applied, so that the leader does not decode them twice.

``admission`` decides which commands are accepted, and ``proposals`` decides their order.
"""

from __future__ import annotations

from operator import attrgetter
from typing import Any, Final

from tauraft.core import Entry, ProposalDropped, Raft
from tauraft.fsm import Message
from tauraft.limits import MAX_BATCH_BYTES, SECOND_NS
from tauraft.protocol.system import (
    Activate,
    AdaptQuota,
    Announce,
    Describe,
    ReportMemory,
    Resume,
    SetWall,
    Suspend,
)
from tauraft.records import dataclass
from tauraft.server.replica.clock import Clock, ClusterClock
from tauraft.server.replica.pacer import Pacer, Timing
from tauraft.server.replica.proposing.proposals import ProposalQueue
from tauraft.server.state_machine import AT_ONCE, MAX_FIRED_PER_ENTRY, Batch, Item, Machine, pack_item
from tauraft.util.logs import get_logger

NEVER_NS: Final = 1 << 63
# If a backlog of due timers lasts this long, the plugin that schedules them is throttled: its commands must wait.
CLOSES_AFTER_NS: Final = SECOND_NS
# If the backlog lasts this much longer despite the throttling, the timers must be scheduling each other, and their
# plugin is suspended.
MAX_BACKLOG_NS: Final = 5 * SECOND_NS
TIMER_NS: Final = 100_000  # a generous estimate of the time to run one timer
MOST_AT_ONCE: Final = MAX_FIRED_PER_ENTRY - AT_ONCE
RECEIPT_DELAY_NS: Final = 20_000_000  # how long the receipt for third-party code waits for another entry to carry it
_log = get_logger("tauraft.plugins")
_message_of = attrgetter("message")


@dataclass(slots=True)
class _Backlog:
    """A period during which more timers are due than one log entry can fire."""

    began_ns: int
    # ``since_ns`` is the time from which callers have added no more of these timers. ``order`` is the number of the
    # last timer that was scheduled before that time.
    since_ns: int
    order: int


class Proposer:
    def __init__(
        self,
        peer_id: str,
        raft: Raft,
        machine: Machine,
        clock: Clock,
        cluster_clock: ClusterClock,
        pacer: Pacer,
        timing: Timing,
    ) -> None:
        self.queue = ProposalQueue()
        self._peer_id, self._raft, self._machine = peer_id, raft, machine
        self._clock, self._cluster_clock, self._pacer = clock, cluster_clock, pacer
        self._settle_ns = int(timing.election_s * SECOND_NS)
        # The term and decoded messages of each proposed entry, by index.
        self._decoded: dict[int, tuple[int, list[Message[Any] | None]]] = {}
        # True if a timer is due but there is no point in waking up for it, because the entry that fires it is in flight
        # or nothing may be proposed now. The replica checks again after the next commit or tick. Waking earlier would
        # be a busy loop.
        self._timers_wait = False
        # No timer is due before this time (0 if unknown), so an empty queue needs no attention until then. The value is
        # recomputed when the next timer changes or the cluster's clock is updated.
        self.no_timer_before_ns = 0
        self._resumes_ns = NEVER_NS  # when held-back commands may be proposed, unless an entry is applied first
        # The timer deadlines from which ``no_timer_before_ns`` was computed.
        self._deadlines_ns: tuple[int | None, int | None] = (None, None)
        self._wall_settles_ns = 0
        self._receipts_through = 0  # this term's entries carry the receipts up to this index
        self._receipts_due_ns = NEVER_NS  # when an empty entry must carry the later ones
        self._backlog: _Backlog | None = None
        cluster_clock.hold_back = self._hold_back

    def _hold_back(self, now_ns: int, wall_ns: int) -> tuple[int, int]:
        system = self._machine.system
        if len(system.timers.rows) + len(system.wall_timers.rows) <= AT_ONCE:
            return now_ns, wall_ns
        # If commits are slow, small batches of timers would never keep up. Let one entry fire as many timers as can run
        # during one round trip.
        at_once = min(max(AT_ONCE, self.queue.way_ns // TIMER_NS), MOST_AT_ONCE)
        return self._machine.timers.hold_back(now_ns, wall_ns, at_once)

    def begin_term(self) -> None:
        self._end_backlog()
        self.queue.begin_term()
        self.forget_decoded()  # the queue counts only entries of this term
        self.no_timer_before_ns = self._receipts_through = 0

    def look_at_timers(self) -> None:
        """Force a new check for due timers. Call this when the cluster's clock has been updated."""
        self.no_timer_before_ns = 0

    def entries_applied(self) -> None:
        """Schedule a new check for due timers, if the entries that were just applied make one necessary.

        A timer fires only when a log entry is applied, so the leader must propose an entry when a timer is due. It must
        check again if the applied entries changed the next deadline, or if a due timer has not fired yet.
        """
        if self._timers_wait or self._machine.timers.next_deadlines_ns() != self._deadlines_ns:
            self.no_timer_before_ns = 0
        if self._machine.receipts.plugin_ran_at > self._receipts_through and self._receipts_due_ns == NEVER_NS:
            self._receipts_due_ns = self._clock.monotonic_ns() + RECEIPT_DELAY_NS
            self.no_timer_before_ns = min(self.no_timer_before_ns, self._receipts_due_ns)

    def next_deadline_ns(self, now_ns: int) -> int:
        """Return the time at which ``propose`` must be called again, unless another event comes first."""
        if self._timers_wait:
            return self._resumes_ns
        if self.no_timer_before_ns <= now_ns:
            self._look_for_timer(now_ns)
        return min(self.no_timer_before_ns, self._resumes_ns)

    def _look_for_timer(self, now_ns: int) -> bool:
        """Return whether a timer or a receipt is due now, and store the time of the next one in ``no_timer_before_ns``."""
        delay = self._until_timer_ns()
        self.no_timer_before_ns = min(NEVER_NS if delay is None else now_ns + delay, self._receipts_due_ns)
        return self.no_timer_before_ns <= now_ns

    def propose(self, *, is_settled: bool) -> None:
        """Propose log entries for all queued commands and due timers that may be proposed now.

        ``is_settled`` is False until the cluster's plugins have been activated. Until then, only the commands that
        activate plugins are proposed.
        """
        self._resumes_ns, self._timers_wait = NEVER_NS, False
        queue = self.queue
        while True:
            monotonic_ns = self._clock.monotonic_ns()
            must_tick = self.no_timer_before_ns <= monotonic_ns and self._look_for_timer(monotonic_ns)
            if not must_tick:
                if self._backlog is not None:
                    self._end_backlog()
                if not queue.count or self._may_wait():
                    return
            now_ns, wall_ns = self._cluster_clock.stamp()
            items: list[Item] = []
            if not is_settled:
                items = queue.take_only(_brings_plugins_up)
            elif must_tick and self._machine.has_backlog(now_ns, wall_ns):
                self._see_to_backlog(now_ns, wall_ns)
                items = queue.take_only(lambda item: type(item.message) is Suspend)
            else:
                if self._cluster_clock.is_held_back:
                    self._see_to_backlog(now_ns, wall_ns)
                elif self._backlog is not None:
                    self._end_backlog()
                items = queue.take(monotonic_ns)
                self._resumes_ns = queue.resumes_ns
            if not items and not (must_tick and self._tick_is_wanted()):
                self._timers_wait = must_tick
                return
            batch = self._batch_of(items, now_ns, wall_ns)
            data = batch.encode()
            try:
                index, term = self._raft.propose(data)
            except ProposalDropped:
                # Leadership is being transferred, or too many bytes are uncommitted. The commands stay queued.
                queue.not_proposed(items)
                self._timers_wait = must_tick
                return
            self._machine.keep_batch(data, batch)
            self._receipts_due_ns = NEVER_NS
            if batch.receipts:
                self._receipts_through = batch.receipts[-1][0]
            self._decoded[index] = (term, list(map(_message_of, items)))
            if not queue.count:
                self._timers_wait = must_tick  # this entry fires the timers
                return

    def _batch_of(self, items: list[Item], now_ns: int, wall_ns: int) -> Batch:
        machine, packed = self._machine, list(map(pack_item, items))
        # The largest commands fill an entry by themselves.
        if not machine.receipts.unlogged or (items and len(items[0].payload) > MAX_BATCH_BYTES):
            return Batch(now_ns, wall_ns, self._peer_id, packed)
        receipts = machine.receipts.to_log(self._receipts_through)
        # An entry in flight may set a timer that is due in this one.
        is_certain = bool(receipts) and self._raft.log.last_index == machine.applied_index
        skips = is_certain and not machine.timers.is_any_due(max(now_ns, machine.now_ns), max(wall_ns, machine.wall_ns))
        return Batch(now_ns, wall_ns, self._peer_id, packed, receipts, skips)

    def _see_to_backlog(self, now_ns: int, wall_ns: int) -> None:
        """Throttle, and eventually suspend, a plugin that schedules timers faster than they can run.

        The cluster's clock is held back while many timers are due. An endless backlog would stop the clock, so that no
        other deadline would ever arrive.

        Usually callers cause the backlog, for example by writing keys with a short ttl. The first step is therefore to
        delay the plugin's commands until its timers have run. If the backlog still persists, the timers themselves must
        be scheduling new timers, so the second step is to suspend the plugin.
        """
        monotonic_ns, timers = self._clock.monotonic_ns(), self._machine.timers
        if self._backlog is None:
            self._backlog = _Backlog(monotonic_ns, monotonic_ns, timers.order)
        backlog, closed = self._backlog, self.queue.closed
        if monotonic_ns - backlog.began_ns < CLOSES_AFTER_NS:
            return
        name = timers.whose_never_end(backlog.order, now_ns, wall_ns)
        if name is None:
            return  # some due timers predate the backlog, so it may still drain
        if name not in closed:
            closed.add(name)
            backlog.since_ns, backlog.order = monotonic_ns, timers.order
        elif monotonic_ns - backlog.since_ns >= MAX_BACKLOG_NS:
            self._end_backlog()
            why = "its timers were due faster than they can run, and held the cluster's clock back"
            _log.error("plugin %s is suspended: %s", name, why)
            self.propose_first(Suspend(name, self._machine.system.manifest[name].version, why))

    def _end_backlog(self) -> None:
        self._backlog = None
        self.queue.closed.clear()

    def propose_nothing(self) -> None:
        """Skip proposing for now, even for due timers.

        The replica calls this instead of ``propose`` after the cluster has been dissolved, while the replicas have
        different states and no majority agrees on one, and just before a migration's switch.
        """
        self._resumes_ns, self._timers_wait, self.no_timer_before_ns = NEVER_NS, True, 0

    def set_wall_back(self, now_ns: int) -> None:
        """Propose ``SetWall`` to set the cluster's wall clock back, if a majority of the voters are far behind it.

        This happens when the clocks of their machines have been set back (SAFETY 20).
        """
        if now_ns < self._wall_settles_ns:
            return
        wall_ns = self._cluster_clock.set_wall_back(self._machine.wall_ns)
        if wall_ns is not None:
            self._wall_settles_ns = now_ns + self._settle_ns
            self.propose_first(SetWall(wall_ns))

    def propose_first(self, command: Message[Any]) -> None:
        """Queue a system command ahead of all waiting commands."""
        self.queue.add_first(Item(0, 0, 0, 0, self._machine.registry.encode(command), command))

    def propose_alone(self, command: Message[Any]) -> int:
        """Propose a system command as the next entry, and return its index. Raise ``ProposalDropped`` if Raft does."""
        machine = self._machine
        now_ns, wall_ns = self._cluster_clock.stamp()
        item = pack_item(Item(0, 0, 0, 0, machine.registry.encode(command)))
        batch = Batch(now_ns, wall_ns, self._peer_id, [item])
        data = batch.encode()
        index, term = self._raft.propose(data)
        machine.keep_batch(data, batch)
        self._decoded[index] = term, []  # The queue has not counted this command.
        return index

    def _until_timer_ns(self) -> int | None:
        """Return the local time until the next timer is due, or None if there is no timer or the time is unknown."""
        timer, wall_timer = self._deadlines_ns = self._machine.timers.next_deadlines_ns()
        delay = None if timer is None else self._cluster_clock.until_now_ns(timer)
        if wall_timer is None:
            return delay
        wall_delay = self._cluster_clock.until_wall_ns(wall_timer)
        if delay is None or wall_delay is None:
            return wall_delay if delay is None else delay
        return min(delay, wall_delay)

    def _may_wait(self) -> bool:
        """Return whether all queued commands can wait for the next heartbeat.

        Only keepalives can wait, and only if the heartbeat is due soon. An idle follower then handles the keepalives
        and the heartbeat in one wakeup and one reply.
        """
        if self._pacer.has_ticked or self._pacer.is_alone:
            return not self.queue.count
        return self.queue.may_wait(self._pacer.next_tick_ns - self._clock.monotonic_ns())

    def _tick_is_wanted(self) -> bool:
        """Return whether an empty entry must be proposed to fire due timers.

        No such entry is needed while another entry is in flight, because every entry fires the timers that are due.
        """
        return self._raft.last_index <= self._machine.applied_index

    # When entries are applied or lost.

    def take_decoded(self, entry: Entry) -> list[Message[Any] | None] | None:
        """Remove and return the cached decoded messages of ``entry``.

        Return None if this replica did not propose the entry, for example because another leader's entry took its
        index.
        """
        term, decoded = self._decoded.pop(entry.index, (0, None))
        if term == entry.term:
            return decoded
        if decoded is not None:
            self.queue.lost += len(decoded)  # another leader's entry has replaced them
        return None

    @property
    def pending(self) -> int:
        """Return the number of commands that are queued, or proposed in this term but not yet applied."""
        term = self._raft.term
        return self.queue.count + sum(len(messages) for led, messages in self._decoded.values() if led == term)

    def forget_decoded(self) -> None:
        self._decoded.clear()


def _brings_plugins_up(item: Item) -> bool:
    return isinstance(item.message, (Announce, Activate, Describe, Resume, ReportMemory, AdaptQuota))
