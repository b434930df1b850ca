"""The queue of commands that wait to become a log entry or to be forwarded to the leader, and how large each entry is.

The queue is bounded by count and by bytes. If it is full, commands are refused with ``Overloaded`` before any of them is taken, so nothing
accepted is ever dropped. One session may have as much here as it leaves free, so that there is room for others beside those that send all
they can. The leader has checked before that each command can be decoded (SAFETY 29). Clients do not see that error, since ``CommandService``
proposes their commands again.

**An entry is small enough for heartbeats.** While a replica applies an entry it does nothing else, and hears no heartbeat. So a batch has
only as many commands as can be applied in ``BATCH_NS``, by how long each kind of command took lately, and by its bytes; an unknown kind is
taken for slow. Nor does the log get more entries than keep it busy: entries are served in their order, but this queue serves the sessions
by turns, so that a session with one command does not wait for another's thousands.

**While several sessions write** (for ``SHARED_S`` after a change between them, or after a command that found another's waiting) batches are
smaller: ``SHARED_NS`` is how long one session may delay another. A command that alone takes longer, such as a value of a megabyte, is *heavy*, and so are the commands of a
session of which many wait. Only one heavy entry is under way at a time, and after it comes a pause, twice or three times as long as it kept
the replicas busy. So the log, and the processors of all replicas, are free of them most of the time, however many there are. Where the way to
the other replicas takes longer than that, the next one follows before the last one is applied: nothing is busy on the way. Commands of the
system, such as keepalives, never wait for such a pause.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import OrderedDict, deque
from collections.abc import Callable, Iterator, Sequence
from itertools import chain
from operator import attrgetter
from typing import Any, TypeAlias

from tauraft.errors import Overloaded
from tauraft.fsm import Message
from tauraft.limits import BATCH_BYTES, BATCH_NS, BYTE_NS, MAX_PENDING, MAX_PROPOSED_BYTES, SHARED_NS
from tauraft.machine import Item
from tauraft.protocol.system import KeepAlive

MAX_QUEUED_ITEMS = MAX_PENDING
MAX_BATCH_ITEMS = 1_024
ITEMS_A_TURN = 16  # commands of one session, before the next session's turn
UNKNOWN_COST_NS = 1_000_000.0
# After an entry with a few commands their kinds count as slower by at most this factor: perhaps this process just got no processor.
MOST_SLOWER = 2.0
NEVER_NS = 1 << 62
# The pause after a heavy entry, by how long that kept the log busy. Many small commands take more of the processors besides: each is read and
# answered.
REST_AFTER_LARGE = 2
REST_AFTER_MANY = 3
# the longest one, since an entry may take long only because the cluster stood still
MAX_REST_NS = 1_000_000_000
MANY = 4 * ITEMS_A_TURN  # commands of one session that wait
SHARED_S = 1.0  # how long a log counts as shared after two sessions wrote in turn


# An entry of this leader that is not applied yet: how long it will take to apply (ns), how much of that is due to its bytes, when it was
# proposed, and, if it is heavy, how many times as long the pause after it is; else 0. (A class for this would cost more than all else here
# for a single command.)
_UnderWay: TypeAlias = tuple[float, int, int, int]


class ProposalQueue:
    """First in, first out for each session; ``take`` gives the next batch."""

    def __init__(self) -> None:
        self._first: deque[Item] = deque()
        self._sessions: OrderedDict[int, deque[Item]] = OrderedDict()  # in the order of their turns
        self._bytes_of: dict[int, int] = {}  # by session
        self.count = 0  # of all that wait
        self._bytes = 0
        self.closed: set[str] = set()  # the plugins whose commands wait until their timers have run
        self.lost = 0  # commands that were refused, or taken and never committed: their clients send them again
        self._cost_ns: dict[type[Any], float] = {}  # to apply one command, by its kind
        self._under_way: deque[_UnderWay] = deque()
        self._small_ns = self._heavy_ns = 0.0  # the sums for small and for heavy entries under way
        self._least_delay_ns = NEVER_NS  # from proposing to applying: the time to the other replicas and back
        self._last_session = 0  # the session of the newest command
        self._has_changed = False  # another session wrote since the last entry
        self._shared_until_ns = 0
        self._next_heavy_ns = 0  # while the log is shared
        self._busy_ns = 0  # how long the last heavy entry took, without the time that any entry takes to the other replicas and back
        self.resumes_ns = NEVER_NS  # when the pause ends because of which ``take`` left heavy commands

    def __len__(self) -> int:
        return self.count

    @property
    def way_ns(self) -> int:
        """How long an entry takes at least from here to the other replicas and back; 0 before the first."""
        return self._least_delay_ns % NEVER_NS

    def _items(self) -> Iterator[Item]:
        return chain(self._first, *self._sessions.values())

    def add(self, items: Sequence[Item]) -> None:
        """Take all of them; those that wait here already, only once. Raises ``Overloaded``, and takes none, if there is no room."""
        sessions, sizes = self._sessions, self._bytes_of
        if sessions:
            items = [item for item in items if not (item.session in sessions and _waits(item, sessions[item.session]))]
        size = 0
        for item in items:
            size += len(item.payload)
        free, free_bytes = MAX_QUEUED_ITEMS - self.count - len(items), MAX_PROPOSED_BYTES - self._bytes - size
        has_too_much = sessions and any(
            len(sessions[one]) > free or sizes[one] > free_bytes
            for one in {item.session for item in items} & sizes.keys()
        )
        if free < 0 or free_bytes < 0 or has_too_much:
            error = Overloaded(
                f"the replica's queue has {self.count:,} of {MAX_QUEUED_ITEMS:,} commands and {self._bytes >> 20} of {MAX_PROPOSED_BYTES >> 20} "
                "MiB, and one session may have as much as it leaves free; nothing was taken: try again shortly"
            )
            error.retry_after = 0.1
            self.lost += len(items)
            raise error
        for item in items:
            queue = sessions.get(item.session)
            if queue is None:
                queue = sessions[item.session] = deque()
                sizes[item.session] = 0
            queue.append(item)
            sizes[item.session] += len(item.payload)
            if item.session and item.session != self._last_session:
                self._has_changed, self._last_session = self._last_session != 0, item.session
        if len(sessions) - (0 in sessions) > 1:
            self._has_changed = True  # others still wait, who may have written long ago
        self.count += len(items)
        self._bytes += size

    def add_first(self, item: Item) -> None:
        """Put a command of the system, or one taken back, before all others. Never refused."""
        self._first.appendleft(item)
        self.count += 1
        self._bytes += len(item.payload)

    def may_wait(self, time_ns: int) -> bool:
        """May all that is queued wait for so long? Only keepalives may, as long as their ``wait_ns`` says."""
        if len(self._sessions) > (0 in self._sessions):
            return False  # these are the system's
        return all(item.wait_ns >= time_ns and type(item.message) is KeepAlive for item in self._items())

    def take_only(self, wanted: Callable[[Item], bool]) -> list[Item]:
        """Take the ``wanted`` commands, wherever they stand in the queue; the others keep their order."""
        taken = [item for item in self._items() if wanted(item)]
        if taken:
            left = [item for item in self._items() if not wanted(item)]
            self.clear()
            self._first.extend(left)
            self.count, self._bytes = len(left), sum(len(item.payload) for item in left)
            self._note_proposed((0.0, 0, -NEVER_NS, 0))
        return taken

    def take(self, now_ns: int) -> list[Item]:
        """The commands of the next entry; none while the log has enough to do. Call ``took`` when it is applied."""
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
            self._note_proposed((cost_ns, byte_ns, now_ns, rest))
            if rest and is_shared:
                self._next_heavy_ns = now_ns + int((1 + rest) * max(cost_ns, self._busy_ns))
        return batch

    def _note_proposed(self, entry: _UnderWay) -> None:
        self._under_way.append(entry)
        cost_ns, _, _, rest = entry
        if rest:
            self._heavy_ns += cost_ns
        else:
            self._small_ns += cost_ns

    def _note_applied(self, entry: _UnderWay) -> None:
        cost_ns, _, _, rest = entry
        if not self._under_way:
            self._small_ns = self._heavy_ns = 0.0
        elif rest:
            left_ns = self._heavy_ns - cost_ns
            # not a rounding error, for which the next one would wait
            self._heavy_ns = left_ns if left_ns > 1.0 else 0.0
        else:
            self._small_ns -= cost_ns

    def take_to_forward(self) -> list[Item]:
        self.closed.clear()  # the next leader sees to that
        return self._take(float("inf"), True, MAX_QUEUED_ITEMS)[0]

    def _take(self, most_ns: float, may_be_heavy: bool, many: int) -> tuple[list[Item], float, int, bool]:
        """(the batch, how long it will take, the pause after it as in ``_UnderWay``, whether heavy commands wait for a pause)"""
        batch: list[Item] = []
        size, cost_ns, turn, has_backlog, has_left = 0, 0.0, 0, False, False
        sessions = self._sessions
        waiting: dict[int, deque[Item]] = {}  # sessions whose next command has to wait; they keep their turn
        while (self._first or sessions) and len(batch) < MAX_BATCH_ITEMS:
            session = -1 if self._first else next(iter(sessions))
            queue = self._first or sessions[session]
            item = queue[0]
            cost = self._cost_ns.get(type(item.message), UNKNOWN_COST_NS) + len(item.payload) * BYTE_NS
            is_of_many = session > 0 and len(queue) > many
            is_closed = bool(self.closed) and session > 0 and self._is_closed(item)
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
        if turn:  # the batch was full before this session's turn ended: the next one begins with another
            sessions.move_to_end(session)
        for session in reversed(waiting) if waiting else ():
            sessions[session] = waiting[session]
            sessions.move_to_end(session, last=False)
        is_large = cost_ns > SHARED_NS and len(batch) == 1
        return batch, cost_ns, REST_AFTER_MANY if has_backlog else REST_AFTER_LARGE if is_large else 0, has_left

    def _is_closed(self, item: Item) -> bool:
        """A command with parts may have any in it."""
        return item.message is not None and (item.message.fsm in self.closed or bool(item.message.encoded_parts))

    def took(self, messages: Sequence[Message[Any] | None], began_ns: int, ended_ns: int) -> None:
        """An entry with these messages was applied. If that took longer than expected, all kinds in it count as slower;
        later entries tell them apart.
        """
        costs = self._cost_ns
        expected_ns, kinds = 0.0, set()
        for message in messages:
            kinds.add(type(message))
            expected_ns += costs.get(type(message), UNKNOWN_COST_NS)
        entry = self._under_way.popleft() if self._under_way else None
        if entry is None or entry[1] <= expected_ns:  # otherwise its bytes took the time, not its kinds
            slower = (ended_ns - began_ns) / expected_ns
            if len(messages) < ITEMS_A_TURN:
                slower = min(slower, MOST_SLOWER)
            for kind in kinds:
                costs[kind] = max(1.0, costs.get(kind, UNKNOWN_COST_NS) * slower)
        if entry is not None:
            self._note_applied(entry)
            _, _, proposed_ns, rest = entry
            self._least_delay_ns = min(self._least_delay_ns, began_ns - proposed_ns)
            if rest:
                self._busy_ns = min(ended_ns - proposed_ns - self._least_delay_ns, MAX_REST_NS // rest)
                self._next_heavy_ns = ended_ns + rest * self._busy_ns

    def not_proposed(self, items: Sequence[Item]) -> None:
        """Put the commands that ``take`` gave last back to the front."""
        if self._under_way:
            self._note_applied(self._under_way.pop())
        for item in reversed(items):
            self.add_first(item)

    def begin_term(self) -> None:
        """This replica begins to lead: entries that were under way before no longer count."""
        self._under_way.clear()
        self._small_ns = self._heavy_ns = 0.0
        self._least_delay_ns, self._next_heavy_ns, self._busy_ns = NEVER_NS, 0, 0

    def clear(self) -> None:
        self._first.clear()
        self._sessions.clear()
        self._bytes_of.clear()
        self.count = self._bytes = 0


def _waits(item: Item, queue: deque[Item]) -> bool:
    """Is it in ``queue``? What was added late, out of its order, may not be found; it then has no effect a second time.

    One that names the answers still wanted is always taken: the copy that waits may not name them.
    """
    if not item.session or item.sequence > queue[-1].sequence or item.kept:
        return False
    place = bisect_left(queue, item.sequence, key=attrgetter("sequence"))
    return place < len(queue) and queue[place].sequence == item.sequence
