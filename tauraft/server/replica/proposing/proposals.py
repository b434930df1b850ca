"""The queue of commands waiting to be proposed or forwarded to the leader, and the sizing of each log entry.

The queue is bounded in count and in bytes. It refuses each command that does not fit, and never drops a command that it
has accepted. Clients do not see a refusal, because ``CommandService`` proposes their commands again. One session may
use at most half of the space that the other sessions leave free, so a busy session cannot crowd them out. Keepalives
and renewals also have a reserve beyond the queue's limits. Each command has been validated before it is queued
(SAFETY 29).

**Entries are small enough not to delay heartbeats.** A replica does nothing else while it applies an entry. An entry
therefore holds only as many commands as can be applied in ``BATCH_NS``. The time for a command is estimated from its
size, and from recent commands of the same *kind* (the same type and a similar size). A new kind is assumed to be slow.
A transaction with a thousand parts is therefore never assumed to be as fast as a transaction with two.

**Commands wait in this queue rather than in the log.** The leader proposes only as many entries as it needs to stay
busy. The log is strictly ordered, whereas this queue serves sessions round-robin. A session with one command therefore
does not wait behind thousands of commands from another session. Keepalives and the renewals of holds go ahead of
other commands (``renewal_lane.py``).

**Entries are smaller while several sessions write.** The log counts as *shared* while more than one session is sending
commands, and for ``SHARED_S`` afterwards. An entry then holds only as many commands as can be applied in ``SHARED_NS``,
so that the sessions take turns quickly.

Small entries do not help if a single command takes longer than ``SHARED_NS`` (a 1 MB value, for example). Such a
command is called *heavy*. The commands of a session with a large backlog count as heavy too.

**Heavy commands are throttled while the log is shared.** Each entry with heavy commands is followed by a pause, two or
three times as long as the replicas spent on the entry. The replicas are therefore free for other commands most of the
time. System commands, such as keepalives, never wait for a pause.

Normally, only one heavy entry is in flight at a time. On a slow network, where the round trip alone is longer than an
entry's work and its pause together, the next heavy entry is sent before the previous one is applied. Time in transit
uses no CPU.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import OrderedDict, deque
from collections.abc import Callable, Iterator, Sequence
from itertools import chain
from operator import attrgetter
from typing import Any, TypeAlias

from tauraft.fsm import Message
from tauraft.limits import (
    BATCH_BYTES,
    BATCH_NS,
    BYTE_NS,
    MAX_PENDING,
    MAX_PROPOSED_BYTES,
    RENEWAL_RESERVE_BYTES,
    SHARED_NS,
)
from tauraft.protocol.order import RENEWAL_NS
from tauraft.protocol.system import KeepAlive
from tauraft.server.replica.proposing.renewal_lane import RenewalLane
from tauraft.server.state_machine import Item

MAX_QUEUED_ITEMS = MAX_PENDING
RENEWAL_RESERVE_ITEMS = MAX_PENDING
MAX_BATCH_ITEMS = 1_024
ITEMS_A_TURN = 16  # commands taken from one session before moving on to the next
UNKNOWN_COST_NS = 1_000_000.0  # the assumed cost of a small command, or of each ``SMALL_BYTES`` of a large one
SMALL_BYTES = 1_024  # all commands of one type up to this size share one cost estimate
# One small entry can multiply a cost estimate by at most this factor, because the entry may have been slow only because
# the process was descheduled.
MOST_SLOWER = 2.0
NEVER_NS = 1 << 62
# The pause after a heavy entry, as a multiple of the time that the entry kept the replicas busy. An entry of many small
# commands gets the longer pause, because reading and answering each command costs additional CPU time.
# The factors were chosen by measurement. With them, one session's heavy commands make the median write of other
# sessions 1.5 times slower. With a factor of 1, those writes would be 2.7 times slower.
REST_AFTER_LARGE = 2
REST_AFTER_MANY = 3
# The pause is capped, because an entry may have been slow only because the cluster stalled.
MAX_REST_NS = 1_000_000_000
MANY = 4 * ITEMS_A_TURN  # a session with more waiting commands than this counts as heavy
SHARED_S = 1.0  # how long the log counts as shared after the writing session changes


# An entry that this leader has proposed but not yet applied. The fields are: the estimated time to apply it, the part
# of that time that is due to its size, when it was proposed, its pause factor (0 unless it is heavy), and its commands.
# A tuple is used because creating an object would be the largest cost of queueing a single command.
_UnderWay: TypeAlias = tuple[float, int, int, int, Sequence[Item]]
# The key of a cost estimate: the type of a small command, or (type, bit length of the size) for a larger command.
_Kind: TypeAlias = type[Any] | tuple[type[Any], int]


class ProposalQueue:
    """Commands waiting to enter the log. Apart from renewals, each session's commands are taken in FIFO order."""

    def __init__(self) -> None:
        self._first: deque[Item] = deque()
        self._renewals = RenewalLane()
        self._renewals_yield = False  # whether the next batch begins with other commands
        self._sessions: OrderedDict[int, deque[Item]] = OrderedDict()  # in round-robin order
        self._bytes_of: dict[int, int] = {}  # by session
        self.count = 0  # the number of queued commands
        self._bytes = 0
        self.closed: set[str] = set()  # plugins whose commands must wait until their due timers have run
        self.must_wait: Callable[[Item], bool] | None = None  # picks commands that wait after a slow handler
        self.lost = 0  # commands that were rejected or never committed; their clients resend them
        self._cost_ns: dict[_Kind, float] = {}  # the estimated time to apply one command
        self._under_way: deque[_UnderWay] = deque()
        self._small_ns = self._heavy_ns = 0.0  # the total estimated cost of the small and heavy entries in flight
        self._least_delay_ns = NEVER_NS  # the shortest time from proposing to applying, which is one round trip
        self._last_session = 0  # the session of the newest command
        self._has_changed = False  # another session has written since the last entry
        self._shared_until_ns = 0
        self._next_heavy_ns = 0  # the earliest time for the next heavy entry while the log is shared
        self._busy_ns = 0  # how long the last heavy entry took, excluding the round trip
        self.resumes_ns = NEVER_NS  # the end of the pause for which ``take`` held back heavy commands

    def __len__(self) -> int:
        return self.count

    @property
    def way_ns(self) -> int:
        """Return the shortest observed time from proposing an entry to applying it, or 0 before the first entry."""
        return self._least_delay_ns % NEVER_NS

    def _items(self) -> Iterator[Item]:
        return chain(self._first, *self._renewals.sessions.values(), *self._sessions.values())

    def add(self, items: Sequence[Item]) -> list[Item]:
        """Queue each of ``items`` that fits and is not already queued, and return those that do not fit.

        Once a session's command is refused, so are its later commands in ``items``, which keeps them in order. Only
        keepalives and renewals may still overtake it.
        """
        sessions, sizes, lane = self._sessions, self._bytes_of, self._renewals
        # A retry may begin with a command that is in flight. Queueing it first would hide the duplicates behind it.
        for queues in (sessions, lane.sessions):
            if queues:
                items = [item for item in items if not (item.session in queues and _waits(item, queues[item.session]))]
        free, free_bytes = MAX_QUEUED_ITEMS - self.count, MAX_PROPOSED_BYTES - self._bytes
        refused: list[Item] = []
        refused_sessions: set[int] = set()
        for item in items:
            session, size = item.session, len(item.payload)
            queue = sessions.get(session)
            left, left_bytes = free - 1, free_bytes - size
            if (
                (not session or item.wait_ns == RENEWAL_NS)  # This spares other commands a call.
                and lane.accepts(item, left + RENEWAL_RESERVE_ITEMS, left_bytes + RENEWAL_RESERVE_BYTES)
                # A hold's renewal schedules a timer, so it must not bypass the throttling of plugins.
                and not (self.closed and session and self._is_closed(item))
            ):
                lane.add(item)
            elif session in refused_sessions or (
                (len(queue) > left or sizes[session] > left_bytes) if queue else (left < 0 or left_bytes < 0)
            ):
                refused_sessions.add(session)
                refused.append(item)
                self.lost += 1
                continue
            elif queue:
                queue.append(item)
                sizes[session] += size
            else:
                sessions[session], sizes[session] = deque((item,)), size
            free, free_bytes = left, left_bytes
            if session and session != self._last_session:
                self._has_changed, self._last_session = self._last_session != 0, session
        if len(sessions) - (0 in sessions) > 1:
            self._has_changed = True  # other sessions are still waiting, even if they wrote long ago
        self.count, self._bytes = MAX_QUEUED_ITEMS - free, MAX_PROPOSED_BYTES - free_bytes
        return refused

    def add_first(self, item: Item) -> None:
        """Put a command at the front of the queue, ignoring the queue's limits.

        This is for system commands, and for commands that were taken from the queue but could not be proposed.
        """
        self._first.appendleft(item)
        self.count += 1
        self._bytes += len(item.payload)

    def put_back(self, items: Sequence[Item]) -> None:
        """Queue commands that their entry had no time for, ahead of their own sessions' commands but of no others."""
        # A command at the front of the whole queue was taken later, and must not overtake these.
        self._move_from_front({item.session for item in items} - {0})
        self._prepend_to_sessions(items)
        self.count += len(items)
        self._bytes += _size_of(items)

    def _move_from_front(self, sessions: set[int]) -> None:
        """Move the commands of these sessions from the front of the whole queue to the front of their own queues."""
        if moved := [item for item in self._first if item.session in sessions]:
            self._first = deque(item for item in self._first if item.session not in sessions)
            self._prepend_to_sessions(moved)

    def _prepend_to_sessions(self, items: Sequence[Item]) -> None:
        for item in reversed(items):
            self._sessions.setdefault(item.session, deque()).appendleft(item)
            self._bytes_of[item.session] = self._bytes_of.get(item.session, 0) + len(item.payload)

    def may_wait(self, time_ns: int) -> bool:
        """Return whether all queued commands can be delayed by ``time_ns``.

        Only a keepalive can be delayed, and by at most its ``wait_ns``.
        """
        if self._sessions:
            return False  # keepalives are queued with the renewals
        return all(item.wait_ns >= time_ns and type(item.message) is KeepAlive for item in self._items())

    def take_only(self, wanted: Callable[[Item], bool]) -> list[Item]:
        """Remove and return all queued commands for which ``wanted`` is true. The others keep their order."""
        taken = [item for item in self._items() if wanted(item)]
        if taken:
            left = [item for item in self._items() if not wanted(item)]
            self.clear()
            self._first.extend(left)
            self.count, self._bytes = len(left), _size_of(left)
            self._note_proposed((0.0, 0, -NEVER_NS, 0, ()))
        return taken

    def take(self, now_ns: int) -> list[Item]:
        """Remove and return the commands for the next log entry, or none if enough entries are already in flight.

        Call ``took`` when the entry has been applied.
        """
        if self._has_changed:
            self._has_changed, self._shared_until_ns = False, now_ns + int(SHARED_S * 1e9)
        is_shared = now_ns < self._shared_until_ns
        most_ns = SHARED_NS if is_shared else BATCH_NS
        self.resumes_ns = NEVER_NS
        if self._small_ns > max(most_ns, 2 * self._least_delay_ns):
            return []
        if is_shared:
            has_room = not self._heavy_ns or (1 + REST_AFTER_MANY) * self._heavy_ns <= self._least_delay_ns < NEVER_NS
            may_be_heavy = has_room and now_ns >= self._next_heavy_ns
        else:
            has_room = may_be_heavy = self._heavy_ns <= max(BATCH_NS, 2 * self._least_delay_ns)
        bytes_before = self._bytes
        batch, cost_ns, rest, has_left = self._take(most_ns, may_be_heavy, MANY if is_shared else MAX_QUEUED_ITEMS)
        if has_left and has_room:
            self.resumes_ns = self._next_heavy_ns
        if batch:
            byte_ns = (bytes_before - self._bytes) * BYTE_NS
            self._note_proposed((cost_ns, byte_ns, now_ns, rest, batch))
            if rest and is_shared:
                self._next_heavy_ns = now_ns + int((1 + rest) * max(cost_ns, self._busy_ns))
        return batch

    def _note_proposed(self, entry: _UnderWay) -> None:
        self._under_way.append(entry)
        cost_ns, _, _, rest, _ = entry
        if rest:
            self._heavy_ns += cost_ns
        else:
            self._small_ns += cost_ns

    def _note_applied(self, entry: _UnderWay) -> None:
        cost_ns, _, _, rest, _ = entry
        if not self._under_way:
            self._small_ns = self._heavy_ns = 0.0
        elif rest:
            left_ns = self._heavy_ns - cost_ns
            # Discard a rounding error, which would otherwise block the next heavy entry.
            self._heavy_ns = left_ns if left_ns > 1.0 else 0.0
        else:
            self._small_ns -= cost_ns

    def take_to_forward(self) -> list[Item]:
        self.closed.clear()  # holding commands back is now the new leader's job
        self.must_wait = None
        return self._take(float("inf"), True, MAX_QUEUED_ITEMS)[0]

    def _take(self, most_ns: float, may_be_heavy: bool, many: int) -> tuple[list[Item], float, int, bool]:
        """Remove a batch of commands from the queue, serving sessions round-robin.

        The estimated time to apply the batch is at most ``most_ns``, unless a single command takes longer. Renewals may
        always fill it up to ``BATCH_NS``, so that they keep up when each pass of the event loop is slow.

        A command is *heavy* if it is slow to apply, or if its session has more than ``many`` commands waiting. Heavy
        commands stay in the queue unless ``may_be_heavy`` is true.

        Return a tuple of four values:

        - The batch.
        - The estimated time to apply it.
        - The pause factor, which is 0 unless the batch is heavy. A factor of 2 means that the next heavy batch must
          wait twice as long as the replicas spent on this one.
        - Whether a heavy command was left in the queue.
        """
        batch: list[Item] = []
        lane, renewals_ns = self._renewals, 0.0
        if not lane.sessions:
            cost_ns, rest, has_left = self._take_commands(batch, most_ns, may_be_heavy, many)
        elif self._first or self._renewals_yield:
            cost_ns, rest, has_left = self._take_commands(batch, most_ns, may_be_heavy, many)
            lane.note_yield(cost_ns)
            renewals_ns = self._take_renewals(batch, max(most_ns, BATCH_NS) - cost_ns)
        else:
            whole_ns = max(most_ns, BATCH_NS)
            renewals_ns = self._take_renewals(batch, whole_ns)
            left_ns = min(most_ns, whole_ns - renewals_ns)
            cost_ns, rest, has_left = self._take_commands(batch, left_ns, may_be_heavy, many)
        # A large command fits only into an empty batch, so renewals must not begin every batch.
        self._renewals_yield = renewals_ns > 0 and lane.owed_ns <= 0 and bool(self._sessions)
        return batch, renewals_ns + cost_ns, rest, has_left

    def _take_renewals(self, batch: list[Item], most_ns: float) -> float:
        """Add the renewals that fit into ``most_ns`` to ``batch``, and return their estimated time."""
        lane, size, cost_ns = self._renewals, _size_of(batch), 0.0
        while lane.sessions and len(batch) < MAX_BATCH_ITEMS:
            item = lane.peek()
            cost = self._estimate_ns(item)
            size += len(item.payload)
            if batch and (size > BATCH_BYTES or cost_ns + cost > most_ns):
                break
            cost_ns += cost
            batch.append(lane.pop(cost))
            self.count -= 1
            self._bytes -= len(item.payload)
        return cost_ns

    def _take_commands(
        self, batch: list[Item], most_ns: float, may_be_heavy: bool, many: int
    ) -> tuple[float, int, bool]:
        """Add commands other than renewals to ``batch``, and return the last three values of ``_take`` for them."""
        size = _size_of(batch) if batch else 0
        cost_ns, turn, has_backlog, has_left = 0.0, 0, False, False
        sessions = self._sessions
        waiting: dict[int, deque[Item]] = {}  # sessions whose next command must wait; they keep their position
        may_hold_back = bool(self.closed) or self.must_wait is not None
        if may_hold_back and self._first:  # a command may have to wait only since it was first taken
            self._move_from_front({item.session for item in self._first if item.session and self._is_held_back(item)})
        while (self._first or sessions) and len(batch) < MAX_BATCH_ITEMS:
            session = -1 if self._first else next(iter(sessions))
            queue = self._first or sessions[session]
            item = queue[0]
            cost = self._estimate_ns(item)
            is_of_many = session > 0 and len(queue) > many
            is_closed = may_hold_back and session >= 0 and self._is_held_back(item)
            is_held = session > 0 and not may_be_heavy and (cost > SHARED_NS or is_of_many)
            fits = not batch or (size + len(item.payload) <= BATCH_BYTES and cost_ns + cost <= most_ns)
            if is_closed or is_held or (not fits and session >= 0 and cost > SHARED_NS):
                has_left = has_left or is_held
                waiting[session] = sessions.pop(session)
                turn = 0
                continue
            if not fits:
                break
            size += len(item.payload)
            cost_ns += cost
            has_backlog = has_backlog or is_of_many
            batch.append(queue.popleft())
            self.count -= 1
            self._bytes -= len(item.payload)
            if session < 0:
                continue
            self._bytes_of[session] -= len(item.payload)
            turn += 1
            if not queue or turn == ITEMS_A_TURN or cost > SHARED_NS:
                turn = 0
                if queue:
                    sessions.move_to_end(session)
                else:
                    del sessions[session], self._bytes_of[session]
        if turn:  # the batch filled up during this session's turn; start the next batch with another session
            sessions.move_to_end(session)
        for session in reversed(waiting) if waiting else ():
            sessions[session] = waiting[session]
            sessions.move_to_end(session, last=False)
        is_large = cost_ns > SHARED_NS and len(batch) == 1
        return cost_ns, REST_AFTER_MANY if has_backlog else REST_AFTER_LARGE if is_large else 0, has_left

    def _estimate_ns(self, item: Item) -> float:
        size = len(item.payload)
        kind = type(item.message) if size <= SMALL_BYTES else _large_kind(item)
        return (self._cost_ns.get(kind) or _unknown_cost_ns(kind)) + size * BYTE_NS

    def _is_held_back(self, item: Item) -> bool:
        if self.closed and item.session and self._is_closed(item):
            return True
        return self.must_wait is not None and self.must_wait(item)

    def _is_closed(self, item: Item) -> bool:
        """Return whether ``item`` must wait because its plugin is throttled for having too many overdue timers.

        While any plugin is throttled, a command with nested parts waits too, because the parts may belong to any
        plugin. So does a command that must be decoded again.
        """
        return item.message is None or item.message.fsm in self.closed or bool(item.message.encoded_parts)

    def took(
        self,
        messages: Sequence[Message[Any] | None],
        began_ns: int,
        ended_ns: int,
        prepared_ns: int = 0,
        timers_ns: int = 0,
    ) -> None:
        """Update the cost estimates after an entry with these ``messages`` was applied between the given times.

        ``prepared_ns`` is how long the leader took to prepare the entry. ``timers_ns`` is the part of both times that
        went to timers, which is not charged to the commands.

        Only the entry's total time is known, so the estimates for all kinds of command in it are scaled by the same
        factor. The individual estimates become accurate as later entries mix the kinds differently.
        """
        costs, took_ns = self._cost_ns, ended_ns - began_ns + prepared_ns - timers_ns
        entry = self._under_way.popleft() if self._under_way else None
        items = entry[4] if entry is not None and len(entry[4]) == len(messages) else ()
        expected_ns = 0.0
        estimates: dict[_Kind, float] = {}
        for place, message in enumerate(messages):
            kind = _large_kind(items[place]) if items and len(items[place].payload) > SMALL_BYTES else type(message)
            estimates[kind] = costs.get(kind) or _unknown_cost_ns(kind)
            expected_ns += estimates[kind]
        # Do not update the estimates if the entry's size alone explains how long it took.
        if estimates and (entry is None or entry[1] <= max(expected_ns, took_ns / MOST_SLOWER)):
            slower = took_ns / expected_ns
            if len(messages) < ITEMS_A_TURN:
                slower = min(slower, MOST_SLOWER)
            for kind, estimate_ns in estimates.items():
                costs[kind] = max(1.0, estimate_ns * slower)
        if entry is not None:
            self._note_applied(entry)
            _, _, proposed_ns, rest, _ = entry
            self._least_delay_ns = min(self._least_delay_ns, began_ns - proposed_ns - prepared_ns)
            if rest:
                self._busy_ns = min(ended_ns - proposed_ns - self._least_delay_ns - timers_ns, MAX_REST_NS // rest)
                self._next_heavy_ns = ended_ns + rest * self._busy_ns
                if proposed_ns < self._shared_until_ns:
                    # The other sessions could not write during this entry, however long it took.
                    self._shared_until_ns = max(self._shared_until_ns, self._next_heavy_ns)

    def not_proposed(self, items: Sequence[Item]) -> None:
        """Put the last batch from ``take`` back at the front of the queue, because it could not be proposed."""
        if self._under_way:
            self._note_applied(self._under_way.pop())
        for item in reversed(items):
            self.add_first(item)

    def begin_term(self) -> None:
        """Reset the tracking of in-flight entries. Call this when the replica becomes leader."""
        self._under_way.clear()
        self._small_ns = self._heavy_ns = 0.0
        self._least_delay_ns, self._next_heavy_ns, self._busy_ns = NEVER_NS, 0, 0

    def clear(self) -> None:
        self._first.clear()
        self._renewals = RenewalLane()
        self._sessions.clear()
        self._bytes_of.clear()
        self.count = self._bytes = 0


def _size_of(items: Sequence[Item]) -> int:
    return sum(len(item.payload) for item in items)


def _large_kind(item: Item) -> _Kind:
    return type(item.message), len(item.payload).bit_length()


def _unknown_cost_ns(kind: _Kind) -> float:
    """Return the assumed cost of a kind of command that has not been applied yet."""
    return min(BATCH_NS, UNKNOWN_COST_NS * (1 << kind[1]) / SMALL_BYTES) if isinstance(kind, tuple) else UNKNOWN_COST_NS


def _waits(item: Item, queue: deque[Item]) -> bool:
    """Return whether a duplicate of ``item`` is already in ``queue``.

    The check may miss a duplicate that was queued out of order. That is harmless, because the state machine runs each
    command only once.

    A client may resend a command with a list of earlier answers that the cluster must keep (``item.kept``). Such an
    item never counts as a duplicate. The queued copy may lack the list, so dropping the new copy could lose those
    answers.
    """
    if not item.session or item.sequence > queue[-1].sequence or item.kept:
        return False
    place = bisect_left(queue, item.sequence, key=attrgetter("sequence"))
    return place < len(queue) and queue[place].sequence == item.sequence
