"""Makes log entries of the commands in the queue, and of timers that are due. Only used while this replica leads.

In:  commands of callers and of other replicas, the machine's timers, the cluster's clock.
Out: proposals to the core, and when to ask again (``next_deadline_ns``).

The decoded messages of an entry are kept until it is applied, so that a leader does not decode twice.

Not here: which commands are accepted (``admission``), in which order they leave the queue (``proposals``).
"""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter
from typing import Any, Final

from tauraft.core import Entry, EntryKind, ProposalDropped, Raft
from tauraft.fsm import Message
from tauraft.limits import SECOND_NS
from tauraft.logs import get_logger
from tauraft.machine import AT_ONCE, MAX_FIRED_PER_ENTRY, Batch, Item, Machine, decode_batch, pack_item
from tauraft.protocol.system import Activate, Announce, Resume, SetWall, Suspend
from tauraft.records import dataclass
from tauraft.replica.clock import Clock, ClusterClock
from tauraft.replica.pacer import Pacer, Timing
from tauraft.replica.proposals import ProposalQueue
from tauraft.storage.log_store import LogStore

NEVER_NS: Final = 1 << 63
# After so long with more timers due than run, callers whose commands make more of them have to wait.
CLOSES_AFTER_NS: Final = SECOND_NS
# And if the timers do not end without those commands, they make each other: their plugin is suspended.
MAX_BACKLOG_NS: Final = 5 * SECOND_NS
TIMER_NS: Final = 100_000  # that a timer takes, or a little more
MOST_AT_ONCE: Final = MAX_FIRED_PER_ENTRY - AT_ONCE
_log = get_logger("tauraft.plugins")
_message_of = attrgetter("message")


@dataclass(slots=True)
class _Backlog:
    """More timers are due than one entry fires."""

    began_ns: int
    # Since when callers add none of them, and the last timer that was scheduled before that.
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
        # by index of the entry: its term, and its messages
        self._decoded: dict[int, tuple[int, list[Message[Any] | None]]] = {}
        # A timer is due, but the entry that fires it is under way, or none may be proposed now. The turn after the next
        # commit or tick proposes one; waking earlier would spin.
        self._timers_wait = False
        # No timer is due before this time, unless the next timer is another one or the cluster's clock is set. 0: not known. Until then, and while the
        # queue is empty, there is nothing to propose.
        self.no_timer_before_ns = 0
        self._resumes_ns = NEVER_NS  # when more of the queue may be proposed, unless something is applied before
        self._deadlines_ns: tuple[int | None, int | None] = (None, None)  # from which that was reckoned
        self._wall_settles_ns = 0
        self._backlog: _Backlog | None = None
        cluster_clock.hold_back = self._hold_back

    def _hold_back(self, now_ns: int, wall_ns: int) -> tuple[int, int]:
        system = self._machine.system
        if len(system.timers.rows) + len(system.wall_timers.rows) <= AT_ONCE:
            return now_ns, wall_ns
        # Where an entry takes long to commit, few at once would never do. They may keep the replicas busy for as long.
        at_once = min(max(AT_ONCE, self.queue.way_ns // TIMER_NS), MOST_AT_ONCE)
        return self._machine.timers.hold_back(now_ns, wall_ns, at_once)

    def begin_term(self) -> None:
        self._end_backlog()
        self.queue.begin_term()
        self.forget_decoded()  # the queue counts only entries of this term
        self.no_timer_before_ns = 0

    def look_at_timers(self) -> None:
        """The cluster's clock was set: a timer may be due now."""
        self.no_timer_before_ns = 0

    def entries_applied(self) -> None:
        """The next timer may be another one now, or one that is due need no longer wait."""
        if self._timers_wait or self._machine.timers.next_deadlines_ns() != self._deadlines_ns:
            self.no_timer_before_ns = 0

    def next_deadline_ns(self, now_ns: int) -> int:
        """When to call ``propose`` again, if nothing else happens before."""
        if self._timers_wait:
            return self._resumes_ns
        if self.no_timer_before_ns <= now_ns:
            self._look_for_timer(now_ns)
        return min(self.no_timer_before_ns, self._resumes_ns)

    def _look_for_timer(self, now_ns: int) -> bool:
        """Is a timer due now? If not, note when one is."""
        delay = self._until_timer_ns()
        self.no_timer_before_ns = NEVER_NS if delay is None else now_ns + delay
        return delay == 0

    def propose(self, *, is_settled: bool) -> None:
        """Propose all that may be proposed now. ``is_settled``: the plugins are active; before that, only commands that
        activate them are proposed.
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
            batch = Batch(now_ns, wall_ns, self._peer_id, list(map(pack_item, items)))
            data = batch.encode()
            try:
                index, term = self._raft.propose(data)
            except ProposalDropped:
                # Leadership is being transferred, or too many bytes are uncommitted: the commands wait.
                queue.not_proposed(items)
                self._timers_wait = must_tick
                return
            self._machine.keep_batch(data, batch)
            self._decoded[index] = (term, list(map(_message_of, items)))
            if not queue.count:
                self._timers_wait = must_tick  # this entry fires the timers
                return

    def _see_to_backlog(self, now_ns: int, wall_ns: int) -> None:
        """While many timers are due, the cluster's clock is held back. If more are scheduled than can run, it would stand still in the end: no
        deadline of others would ever come.

        Most often callers schedule them, for example with keys of a short ttl. So first the commands of that plugin wait, until its timers
        have run. If that has no end, it is the timers that schedule others, and the plugin is suspended.
        """
        monotonic_ns, timers = self._clock.monotonic_ns(), self._machine.timers
        if self._backlog is None:
            self._backlog = _Backlog(monotonic_ns, monotonic_ns, timers.order)
        backlog, closed = self._backlog, self.queue.closed
        if monotonic_ns - backlog.began_ns < CLOSES_AFTER_NS:
            return
        name = timers.whose_never_end(backlog.order, now_ns, wall_ns)
        if name is None:
            return  # some were scheduled before: these have an end
        if name not in closed:
            closed.add(name)
            backlog.since_ns, backlog.order = monotonic_ns, timers.order
        elif monotonic_ns - backlog.since_ns >= MAX_BACKLOG_NS:
            self._end_backlog()
            why = "its timers were due faster than they can run, and held the cluster's clock back"
            _log.error("%s is suspended: %s", name, why)
            self.propose_first(Suspend(name, self._machine.system.manifest[name].version, why))

    def _end_backlog(self) -> None:
        self._backlog = None
        self.queue.closed.clear()

    def propose_nothing(self) -> None:
        """Propose nothing, timers neither, while the replicas' states differ and none has a majority."""
        self._resumes_ns, self._timers_wait, self.no_timer_before_ns = NEVER_NS, True, 0

    def set_wall_back(self, now_ns: int) -> None:
        """If the voters' wall clocks were set back, set the cluster's back, by a log entry (SAFETY 20)."""
        if now_ns < self._wall_settles_ns:
            return
        wall_ns = self._cluster_clock.set_wall_back(self._machine.wall_ns)
        if wall_ns is not None:
            self._wall_settles_ns = now_ns + self._settle_ns
            self.propose_first(SetWall(wall_ns))

    def propose_first(self, command: Message[Any]) -> None:
        """Propose a command of the system before all that waits."""
        self.queue.add_first(Item(0, 0, 0, 0, self._machine.registry.encode(command), command))

    def _until_timer_ns(self) -> int | None:
        """How long until a timer is due, by the local clock. None: there is no timer, or it cannot be known now."""
        timer, wall_timer = self._deadlines_ns = self._machine.timers.next_deadlines_ns()
        delay = None if timer is None else self._cluster_clock.until_now_ns(timer)
        if wall_timer is None:
            return delay
        wall_delay = self._cluster_clock.until_wall_ns(wall_timer)
        if delay is None or wall_delay is None:
            return wall_delay if delay is None else delay
        return min(delay, wall_delay)

    def _may_wait(self) -> bool:
        """May all that is queued wait for the next heartbeat? Keepalives may, if that is soon: an idle follower then wakes, and answers,
        once for both.
        """
        if self._pacer.has_ticked or self._pacer.is_alone:
            return not self.queue.count
        return self.queue.may_wait(self._pacer.next_tick_ns - self._clock.monotonic_ns())

    def _tick_is_wanted(self) -> bool:
        """Should an entry without commands be proposed to fire timers? Not while one is under way, which fires them
        too.
        """
        return self._raft.last_index <= self._machine.applied_index

    # When entries are applied or lost.

    def take_decoded(self, entry: Entry) -> list[Message[Any] | None] | None:
        """The decoded messages of ``entry``, or None if it was not proposed here: another leader's entry may have taken
        its index.
        """
        term, decoded = self._decoded.pop(entry.index, (0, None))
        if term == entry.term:
            return decoded
        if decoded is not None:
            self.queue.lost += len(decoded)  # another leader's entry has taken their place
        return None

    @property
    def pending(self) -> int:
        """Commands that wait here, or are in entries of this leader that are not applied yet."""
        term = self._raft.term
        return self.queue.count + sum(len(messages) for led, messages in self._decoded.values() if led == term)

    def forget_decoded(self) -> None:
        self._decoded.clear()

    def see_stamp(self, entries: Sequence[Entry]) -> None:
        """Tell the clock the last stamp in this replica's log, also of entries that are not committed yet (SAFETY 15)."""
        for entry in reversed(entries):
            if entry.kind is EntryKind.BATCH:
                term, _ = self._decoded.get(entry.index, (0, None))
                if term != entry.term:
                    # Stamped by another leader, whose entry may have overwritten one of ours.
                    batch = decode_batch(entry.data)
                    self._machine.keep_batch(entry.data, batch)
                    self._cluster_clock.saw_in_log(batch.now_ns, batch.wall_ns)
                return

    def see_last_stamp(self, store: LogStore) -> None:
        """At the start: the newest stamp in the log, committed or not."""
        for index in range(store.last_index, store.first_index - 1, -1):
            entry = store.read(index, index + 1, 1)[0]
            if entry.kind is EntryKind.BATCH:
                self.see_stamp([entry])
                return


def _brings_plugins_up(item: Item) -> bool:
    return isinstance(item.message, (Announce, Activate, Resume))
