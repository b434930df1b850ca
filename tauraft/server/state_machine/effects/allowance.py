"""Decides how many of an entry's timers and commands the leader runs, if their handlers turn out slow (SAFETY 119)."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from tauraft.protocol.order import RENEWAL_NS
from tauraft.server.state_machine.batch import Item
from tauraft.server.state_machine.effects.reach import Reach
from tauraft.server.state_machine.handlers.guard import SLOW_NS, HandlerGuard
from tauraft.server.state_machine.timers import MAX_FIRED_PER_ENTRY


class Allowance:
    """Gives ``SLOW_NS`` each to the shared timers, the plugins' own queues and the commands of one prepared entry.

    Whatever needs only bundled code always runs. If ``fires_timers`` is False, no other timer does. ``fired`` counts the
    timers that earlier entries have fired at the same time.
    """

    def __init__(
        self, items: Sequence[Item], guard: HandlerGuard, clock_ns: Callable[[], int], *, fires_timers: bool, fired: int
    ) -> None:
        self.guard, self.fired = guard, fired
        self.left: dict[int, Item] = {}  # the commands that must go into a later entry, by their place
        self.left_timers = False  # whether timers are still due at the entry's time
        self.timers_ns = 0  # how long the timers took
        self._items, self._clock_ns, self._fires_timers = items, clock_ns, fires_timers
        self._timers_end_ns = self._commands_end_ns = 0

    def may_fire(self) -> bool:
        """Return whether the next timer may be one that can reach third-party code."""
        now_ns = self._clock_ns()
        self._timers_end_ns = self._timers_end_ns or now_ns + SLOW_NS
        return self._fires_timers and now_ns <= self._timers_end_ns

    def begin_plugin_queues(self) -> None:
        """Give the plugins' queues their own time. Otherwise slow shared timers could keep them from ever firing."""
        self._timers_end_ns = 0

    def firing(self, payload: bytes) -> None:
        self.guard.payload = payload
        self.fired += 1

    @contextmanager
    def timing(self) -> Iterator[None]:
        """Count the block's time in ``timers_ns``."""
        began_ns = self._clock_ns()
        yield
        self.timers_ns += self._clock_ns() - began_ns

    def leave_timers(self) -> None:
        """Note that timers are still due. As in a single entry, commands wait only for a limited number of them."""
        self.left_timers = self.fired < MAX_FIRED_PER_ENTRY

    @property
    def commands_began_ns(self) -> int | None:
        """The local time at which the first command that may reach third-party code had its turn."""
        return self._commands_end_ns - SLOW_NS if self._commands_end_ns else None

    def may_run(self, place: int) -> bool:
        """Return whether the command at this place runs now. Call this for each command in turn."""
        item = self._items[place]
        self.guard.payload = item.payload
        if item.reach is not Reach.BUNDLED:
            now_ns = self._clock_ns()
            self._commands_end_ns = self._commands_end_ns or now_ns + SLOW_NS
            if not self.left_timers and now_ns <= self._commands_end_ns:  # deadlines come first (SAFETY 16)
                return True
        elif not self.left or not self._must_follow_left(item):
            return True
        self.left[place] = item
        return False

    def _must_follow_left(self, item: Item) -> bool:
        """Return whether ``item`` would overtake a command of its session. Only a renewal may do that."""
        is_ordered = item.session != 0 and item.wait_ns != RENEWAL_NS
        return is_ordered and any(one.session == item.session for one in self.left.values())
