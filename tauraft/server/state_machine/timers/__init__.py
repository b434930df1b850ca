"""Stores all plugins' timers, in one replicated table for each clock: the cluster clock, the data clock and the wall clock.

Due timers fire in the order of their deadlines, and timers with equal deadlines in the order in which they were
scheduled. The other modules of this package decide the rest:

- ``firing`` runs the due timers, and the commands that have waited for them.
- ``kept`` sets aside the timers that have failed, or that this release cannot read. ``kept_index`` counts them.
- ``refused`` and ``units`` report the mistakes of plugins.
- ``old_logs`` has what only the logs below cluster level 8 need.

On the data clock and the wall clock, each plugin has a queue of its own. The timers of the cluster clock *share* one
queue. A log entry fires the shared timers that are due at its timestamp, and then runs its commands. Thousands of them
would delay those commands, and keepalives too. The leader therefore gives each entry a timestamp at which only about
``AT_ONCE`` of them are due (see ``hold_back``).

Timers with the same deadline cannot be spread in this way. From level 2 on, at most ``AT_ONCE`` timers of a shared queue
may therefore have one deadline, and further timers are moved a few nanoseconds later.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from heapq import heappop, heappush
from typing import NamedTuple

from tauraft.fsm import Table
from tauraft.limits import SECOND_NS
from tauraft.server.state_machine import levels
from tauraft.server.state_machine.tables import System, TimerClock, TimerPlace, TimerRow
from tauraft.util.names import SYSTEM, is_bundled

MAX_FIRED_PER_ENTRY = 500
GAP_NS = 4 * SECOND_NS  # longer than an election, and shorter than the grace of cron's misfire="skip"
AT_ONCE = 50  # firing this many timers takes a few milliseconds
TIMER_TABLES = frozenset(f"{SYSTEM}/{table}" for table in ("timers", "wall_timers", "data_timers", "timer_places"))
# These begin the keys of the system's timers that end a session, end a wait, and run a command after a hold-off.
SESSION_TIMER, WAIT_TIMER, DEFERRED_TIMER = "session/", "patience/", "deferred/"
END = (1 << 63) - 1
KEPT_NS = END - (1 << 32)  # This leaves space for ``Timers.schedule`` to spread equal deadlines.
FAILED_NS = END - (1 << 31)  # from here on, the timers were kept because their handlers failed
# The stored reason of a suspension. It must not change, because it identifies the suspensions of earlier releases.
TOO_MANY_TIMERS = "its timers were due faster than they can run, and held the cluster's clock back"
_NO_HORIZON = (-(1 << 64), 0)


class DueTimer(NamedTuple):
    """The first timer of a plugin's queue. Its deadline, and therefore the order of these tuples, is on the wall clock."""

    wall_ns: int
    order: int
    row: TimerRow


class Timers:
    """Reads and writes the timers in the ``System`` tables. Changes are part of the current command's transaction."""

    def __init__(self, system: System) -> None:
        self._system = system
        self.order = 0  # the number of the last scheduled timer; replicated, and stored in the snapshot's header
        self.before_change: Callable[[str, str], object] = lambda fsm, key: None  # set by ``plugin_timers``
        self._deadlines: tuple[int | None, int | None] = (None, None)  # cached until a timer is added or removed
        self._shapes = (-1, -1, -1, -1, -1)
        self.on_wall, self.on_data = DueByOwner(system.wall_timers), DueByOwner(system.data_timers)

    def schedule(
        self, fsm: str, key: str, at_ns: int, payload: bytes, clock: TimerClock = "cluster", cluster_ns: int = 0
    ) -> None:
        """Schedule a timer; it replaces one of the same name."""
        self.add(TimerRow(fsm, key, payload, cluster_ns), at_ns, clock)

    def add(self, timer: TimerRow, at_ns: int, clock: TimerClock = "cluster") -> None:
        """Schedule a timer that has its row already; it replaces one of the same name."""
        self.cancel(timer.fsm, timer.key)
        self.order += 1
        table = self._system.timers_on(clock)
        at_ns = self._spread(table, at_ns)
        table[at_ns, self.order] = timer
        self._system.timer_places[timer.fsm, timer.key] = TimerPlace(
            clock == "wall", at_ns, self.order, clock == "data"
        )

    def put_back(self, place: TimerPlace, timer: TimerRow) -> None:
        """Restore a timer that was just removed, because its command could not run yet."""
        self._system.timers_on(place.clock)[place.deadline_ns, place.order] = timer
        self._system.timer_places[timer.fsm, timer.key] = place

    def cancel(self, fsm: str, key: str) -> bool:
        self.before_change(fsm, key)
        place = self._system.timer_places.pop((fsm, key), None)
        if place is None:
            return False
        del self._system.timers_on(place.clock)[place.deadline_ns, place.order]
        return True

    def is_any_due(self, now_ns: int, wall_ns: int) -> bool:
        """Return whether any timer is due. This is called for every entry, so it uses the cached deadlines."""
        next_ns, next_wall_ns = self.next_deadlines_ns()
        return (next_ns is not None and next_ns <= now_ns) or (next_wall_ns is not None and next_wall_ns <= wall_ns)

    def next_deadlines_ns(self) -> tuple[int | None, int | None]:
        """Return the next deadline in cluster time and the next on the wall clock, with None where there is no timer.

        The first includes the data clock. This is called several times per request, so the result is cached.
        """
        system = self._system
        stopped_ns = system.stops.rows.get(0)
        shapes = (
            system.timers.shape,
            system.wall_timers.shape,
            system.data_timers.shape,
            system.passes.shape,
            stopped_ns,
        )
        if shapes != self._shapes:
            self._deadlines, self._shapes = (self.next_deadline_ns(), self.next_wall_deadline_ns()), shapes
        return self._deadlines

    def next_shared_ns(self) -> int | None:
        """Return the next deadline of a timer on the cluster clock."""
        first = self._system.timers.first()
        return None if first is None else first[0][0]

    def is_shared_due(self, now_ns: int) -> bool:
        deadline_ns = self.next_shared_ns()
        return deadline_ns is not None and deadline_ns <= now_ns

    def take_due(
        self, clock: TimerClock, clock_ns: int, may_fire: Callable[[TimerRow], bool] | None = None
    ) -> TimerRow | None:
        """Remove and return the earliest timer of a shared queue that is due and ``may_fire``, if there is one."""
        table = self._system.timers_on(clock)
        first = table.first()
        if first is None or first[0][0] > clock_ns:
            return None
        timer = first[1]
        if may_fire is not None and not may_fire(timer):
            found = next((one for _, one in table.range(None, (clock_ns + 1, 0)) if may_fire(one)), None)
            if found is None:
                return None
            timer = found
        self.cancel(timer.fsm, timer.key)
        return timer

    def plugins_behind(self, wall_ns: int, data_ns: int) -> list[str]:
        """Return the sorted names of the plugins that have a backlog, or a due timer in their own queue."""
        return sorted({*self.on_wall.owners(wall_ns), *self.on_data.owners(data_ns), *self._system.passes.rows})

    def first_due(self, name: str, wall_ns: int, data_ns: int) -> DueTimer | None:
        """Return the earliest timer in a plugin's own queue that is due at these times."""
        found = None
        if (first := self.on_wall.first(name, wall_ns)) is not None:
            found = DueTimer(*first[0], first[1])
        if (first := self.on_data.first(name, data_ns)) is not None:
            of_data = DueTimer(first[0][0] + wall_ns - data_ns, first[0][1], first[1])
            if found is None or of_data < found:
                return of_data
        return found

    def has_overdue_data(self, name: str, data_ns: int) -> bool:
        return self.on_data.first(name, data_ns) is not None

    def wall_was_set_back(self, wall_ns: int) -> None:
        """Make the bundled plugins' wall-clock timers due now, so that those plugins reschedule them (SAFETY 134)."""
        table, keeps_dates = self._system.wall_timers, self._system.level >= levels.KEEPS_DATES
        for (deadline_ns, order), row in list(table.range((wall_ns, END))):
            if keeps_dates and not is_bundled(row.fsm):
                continue
            self.before_change(row.fsm, row.key)
            del table[deadline_ns, order]
            at_ns = self._spread(table, wall_ns)
            table[at_ns, order] = row
            self._system.timer_places[row.fsm, row.key] = TimerPlace(True, at_ns, order)

    def _spread(self, table: Table[tuple[int, int], TimerRow], at_ns: int) -> int:
        if len(table) < AT_ONCE or at_ns == END:
            return at_ns
        level = self._system.level
        if level < levels.SPREADS_TIMERS or (level >= levels.QUEUES_BY_PLUGIN and table is not self._system.timers):
            return at_ns
        return _first_with_room(table, at_ns)

    def next_deadline_ns(self) -> int | None:
        """Return the cluster time at which the next timer of that clock or the data clock is due, or 0 in a backlog."""
        system = self._system
        if system.passes.rows:
            return 0
        shared_ns, first = self.next_shared_ns(), system.data_timers.first()
        if first is None:
            return shared_ns
        due_ns = first[0][0] - system.stopped_ns
        return due_ns if shared_ns is None else min(due_ns, shared_ns)

    def next_wall_deadline_ns(self) -> int | None:
        first = self._system.wall_timers.first()
        return None if first is None else first[0][0]

    def hold_back(self, now_ns: int, at_once: int = AT_ONCE) -> int:
        """Choose the cluster time of the next log entry, so that the entry does not fire too many shared timers.

        If more than ``at_once`` are due at ``now_ns``, an earlier time is returned, at which at most ``at_once`` are
        due. That time is never before the earliest deadline, so at least one timer fires.
        """
        rows = self._system.timers.rows
        if len(rows) <= at_once:
            return now_ns
        after_ns, _ = rows.keys()[at_once]
        return now_ns if after_ns > now_ns else max(after_ns - 1, rows.keys()[0][0])

    def due(self, now_ns: int) -> Iterator[tuple[tuple[int, int], TimerRow]]:
        """Yield ((deadline, order), timer) for the shared timers that are due at ``now_ns``, in their order."""
        return self._system.timers.range(None, (now_ns + 1, 0))

    def count_of(self, fsm: str) -> int:
        """Return how many timers a plugin has, on all clocks."""
        return self._system.timer_places.count((fsm, ""), (fsm + "\0", ""))

    def has_backlog(self, now_ns: int) -> bool:
        """Return whether more shared timers are due than one entry may fire. New commands then wait for them."""
        return bool(self._system.timers.rows.bisect_left((now_ns + 1, 0)) > MAX_FIRED_PER_ENTRY)


class DueByOwner:
    """A local index of the due timers of one table. It is derived from the rows, and is empty while none are due."""

    def __init__(self, table: Table[tuple[int, int], TimerRow]) -> None:
        self._table = table
        self._heaps: dict[str, list[tuple[int, int]]] = {}  # these may have keys that the table has lost
        self._horizon = _NO_HORIZON  # the index has all keys below this

    def owners(self, clock_ns: int) -> list[str]:
        """Return the plugins that have a timer which is due at ``clock_ns``."""
        table = self._table
        if not table.rows or table.rows.peekitem(0)[0][0] > clock_ns:
            table.changed_keys = None
            return []
        self._update(clock_ns)
        return [name for name in self._heaps if self.first(name, clock_ns) is not None]

    def first(self, name: str, clock_ns: int) -> tuple[tuple[int, int], TimerRow] | None:
        """Return the key and the row of a plugin's first timer, if that is due at ``clock_ns``."""
        rows = self._table.rows
        if not rows or (self._table.changed_keys is None and rows.peekitem(0)[0][0] > clock_ns):
            return None
        self._update(clock_ns)
        heap = self._heaps.get(name)
        while heap:
            if (row := rows.get(heap[0])) is not None and row.fsm == name:
                return (heap[0], row) if heap[0][0] <= clock_ns else None
            heappop(heap)
        return None

    def _update(self, clock_ns: int) -> None:
        table, rows = self._table, self._table.rows
        if table.changed_keys is None:
            self._heaps, self._horizon, table.changed_keys = {}, _NO_HORIZON, set()
        horizon = self._horizon
        keys = [key for key in table.changed_keys if key < horizon and key in rows]
        table.changed_keys.clear()
        if clock_ns >= horizon[0]:
            self._horizon = clock_ns + 1, 0
            keys += rows.irange(horizon, self._horizon, (True, False))
        for key in keys:
            heappush(self._heaps.setdefault(rows[key].fsm, []), key)


def resumes_by_itself(fsm: str, reason: str) -> bool:
    """Return whether a plugin's suspension is one that only tauraft 0.10.0 and earlier decide (SAFETY 107)."""
    return reason == TOO_MANY_TIMERS and is_bundled(fsm)


def wait_timer_key(session: int, sequence: int) -> str:
    return f"{WAIT_TIMER}{session}/{sequence}"


def deferred_timer_key(session: int, sequence: int) -> str:
    return f"{DEFERRED_TIMER}{session}/{sequence}"


def _first_with_room(table: Table[tuple[int, int], TimerRow], at_ns: int) -> int:
    """Return the earliest deadline, at or after ``at_ns``, that fewer than ``AT_ONCE`` timers share."""
    count_before = table.rows.bisect_left
    earlier: int = count_before((at_ns, 0))

    def is_full_until(end_ns: int) -> bool:
        return bool(count_before((end_ns + 1, 0)) - earlier >= AT_ONCE * (end_ns + 1 - at_ns))

    if not is_full_until(at_ns):
        return at_ns
    step = 1
    while is_full_until(at_ns + step):
        step *= 2
    low, high = at_ns + step // 2, at_ns + step  # no deadline up to ``low`` has capacity left
    while high - low > 1:
        middle = (low + high) // 2
        low, high = (middle, high) if is_full_until(middle) else (low, middle)
    return high
