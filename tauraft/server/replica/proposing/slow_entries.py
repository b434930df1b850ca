"""Gives other commands their turn after an entry whose third-party handlers were slow (SAFETY 119).

The leader reads no messages while a handler runs. Each slow entry is therefore followed by a *pause*, in which the
commands of its plugins wait. Third-party timers wait only if timers were slow. Otherwise one plugin's slow commands
would give another a backlog, for which that one is suspended (SAFETY 107).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from tauraft.limits import SECOND_NS
from tauraft.server.state_machine import SLOW_NS, Allowance, Batch, Item, Reach, Timers

PAUSE_DIVISOR: Final = 3  # a pause lasts this fraction of the entry's time
MAX_PAUSE_NS: Final = SECOND_NS  # enough for clients to reconnect and renew their holds


class SlowEntries:
    """The pause of one leader, and the time at which it has left timers unfired."""

    def __init__(self, timers: Timers) -> None:
        self.paused_until_ns = 0
        self._holds_timers = False  # whether timers wait in that pause
        # The `now` of an entry that left due timers of the cluster clock, which stands there until those have fired.
        # Otherwise more timers could become due all the time, and the commands behind them would never run.
        self.stopped_at_ns: int | None = None
        self.fired = 0  # the number of timers that have fired at that time
        self._timers = timers
        self._plugins: set[str] = set()

    def begin_term(self) -> None:
        self.paused_until_ns, self.stopped_at_ns, self.fired = 0, None, 0

    def proposed(self, batch: Batch, items: Sequence[Item], allowance: Allowance, took_ns: int, now_ns: int) -> None:
        """Note a prepared entry that ran these commands, and begin a pause if it was slow."""
        if allowance.left_timers:
            self.stopped_at_ns, self.fired = batch.now_ns, allowance.fired
        else:
            self.stopped_at_ns, self.fired = None, 0
        if took_ns > SLOW_NS:
            began_ns = now_ns - took_ns
            if began_ns >= self.paused_until_ns:  # otherwise slow timers and commands could take turns without a pause
                self._plugins, self._holds_timers = set(), False
            self.paused_until_ns = now_ns + min(took_ns // PAUSE_DIVISOR, MAX_PAUSE_NS)
            self._plugins |= {_plugin_of(item) for item in items if item.reach is not Reach.BUNDLED}
            self._holds_timers |= (allowance.commands_began_ns or now_ns) - began_ns > SLOW_NS

    def holds_timers(self, now_ns: int) -> bool:
        """Return whether third-party timers must wait at this local time."""
        return self._holds_timers and now_ns < self.paused_until_ns

    def hold_back(self, now_ns: int) -> int:
        """Limit the `now` of the next entry."""
        stopped_at_ns = self.stopped_at_ns
        if stopped_at_ns is None or not self._timers.is_shared_due(stopped_at_ns):  # their plugin may have been retired
            self.stopped_at_ns, self.fired = None, 0
            return now_ns
        return min(now_ns, stopped_at_ns)

    def must_wait(self, item: Item) -> bool:
        """Return whether a queued command waits for the end of the pause."""
        return item.reach is not Reach.BUNDLED and (self.stopped_at_ns is not None or _plugin_of(item) in self._plugins)


def _plugin_of(item: Item) -> str:
    return "" if item.message is None else item.message.fsm
