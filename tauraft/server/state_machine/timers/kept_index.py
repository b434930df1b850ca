"""Groups the kept timers by command, so that the status and the metrics need not read them all (SAFETY 125).

One faulty handler can leave hundreds of thousands of them. The index is local, and is derived from the table of timers.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from tauraft.fsm import Table
from tauraft.fsm.codecs.codec import names_of
from tauraft.server.state_machine.tables import TimerRow
from tauraft.server.state_machine.timers import END, FAILED_NS, KEPT_NS
from tauraft.util.logs import get_logger

_log: Final = get_logger("tauraft.plugins")


class KeptGroup(NamedTuple):
    """The kept timers of the plugin ``fsm`` that have one command. They are unreadable, unless ``has_failed`` is set."""

    fsm: str
    command: str
    has_failed: bool


class KeptIndex:
    """Follows the changes of the table while it has kept timers. Call its methods only between log entries."""

    def __init__(self, table: Table[tuple[int, int], TimerRow]) -> None:
        self._table = table
        self._groups: dict[KeptGroup, dict[tuple[int, int], TimerRow]] = {}
        self._warns_at: dict[KeptGroup, int] = {}  # the size at which each group is logged next

    def groups(self) -> dict[KeptGroup, dict[tuple[int, int], TimerRow]]:
        """Return the timers of each group, by their keys in the table. Only the changes since the last call are read."""
        table, rows = self._table, self._table.rows
        if not table.count((KEPT_NS, 0), (END, 0)):
            table.changed_keys, self._groups = None, {}  # so that other timers do not pay for the index
            return self._groups
        if table.changed_keys is None:
            self._groups, keys = {}, rows.irange((KEPT_NS, 0), (END, 0), (True, False))
        else:
            keys = sorted(key for key in table.changed_keys if KEPT_NS <= key[0] < END)
            for timers in self._groups.values():
                for key in keys:
                    timers.pop(key, None)
        table.changed_keys = set()
        for key in keys:
            if (timer := rows.get(key)) is not None:
                group = KeptGroup(timer.fsm, "/".join(names_of(timer.payload)), key[0] >= FAILED_NS)
                self._groups.setdefault(group, {})[key] = timer
        self._groups = {group: timers for group, timers in self._groups.items() if timers}
        return self._groups

    def tick(self, *, is_leader: bool) -> None:
        """Update the index, and let a leader log each group that has reached another power of ten.

        Call this regularly on every member, because the table collects its changed keys until then.
        """
        groups = self.groups()
        self._warns_at = {group: self._warns_at.get(group, 10) for group in groups}
        for group, timers in groups.items():
            if is_leader and len(timers) >= self._warns_at[group]:
                self._warns_at[group] = 10 ** len(str(len(timers)))
                _log.warning(
                    "%s: %d timers with the command %s could not run, and are kept; `tauraft status` says what to do",
                    group.fsm,
                    len(timers),
                    group.command,
                )
