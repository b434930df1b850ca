"""Describes the pending timers as the view ``timers``, for SQL and for browsing.

Timers change with most commands, so they have no history. They are copied to DuckDB for each query that names the view.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from datetime import datetime
from typing import Any, Final, NamedTuple

from tauraft.fsm.codecs.codec import names_of
from tauraft.server.sql.columns import TableShape, any_to_json
from tauraft.server.state_machine import Machine, TimerRow, wall_time_of, why_set_aside
from tauraft.util.names import SYSTEM

VIEW: Final = "timers"
CLOCK_OF_TABLE: Final = {
    f"{SYSTEM}/timers": "cluster",
    f"{SYSTEM}/data_timers": "data",
    f"{SYSTEM}/wall_timers": "wall",
}
_NAMED: Final = re.compile(rf"\b{VIEW}\b", re.IGNORECASE)


class PendingTimer(NamedTuple):
    """The columns after ``plugin`` and ``key``. Unless ``state`` is "pending", the timer has no time."""

    command: str
    clock: str
    state: str
    due_at: datetime | None


_TEXTS: Final = ("plugin", "key", *PendingTimer._fields[:-1])
_COLUMNS: Final = (*((name, "VARCHAR") for name in _TEXTS), ("due_at", "TIMESTAMP WITH TIME ZONE"))
_LISTED: Final = ", ".join(
    f'CAST(line ->> {place} AS {kind}) AS "{name}"' for place, (name, kind) in enumerate(_COLUMNS)
)
SHAPE: Final = TableShape(
    VIEW, _COLUMNS, f"SELECT {_LISTED} FROM internal.timers", any_to_json, any_to_json, True, PendingTimer._fields
)


def is_named_in(texts: Iterable[str]) -> bool:
    return any(map(_NAMED.search, texts))


class TimerDescriber:
    """Converts deadlines to dates, by the clocks of the moment at which it was created."""

    def __init__(self, machine: Machine) -> None:
        self._system, wall_ns = machine.system, machine.state.present_ns
        self._to_wall_ns = {
            "cluster": wall_ns - machine.state.now_ns,
            "data": wall_ns - machine.state.data_ns,
            "wall": 0,
        }

    def of_place(self, place: Any) -> PendingTimer:
        """Describe a row of the table ``timer_places``."""
        return self._describe(place.clock, place.deadline_ns, self._system.timer_at(place))

    def lines(self, rows: Iterable[tuple[str, tuple[int, int], TimerRow]]) -> bytes:
        """Return one line of JSON for each of these rows of the timers' tables."""
        described = (
            [timer.fsm, timer.key, *self._describe(CLOCK_OF_TABLE[table], deadline_ns, timer)]
            for table, (deadline_ns, _), timer in rows
        )
        return "".join(json.dumps(cells, default=str) + "\n" for cells in described).encode()

    def _describe(self, clock: str, deadline_ns: int, timer: TimerRow) -> PendingTimer:
        command = "/".join(names_of(timer.payload))
        if clock == "cluster" and (state := why_set_aside(deadline_ns)):
            return PendingTimer(command, clock, state, None)
        return PendingTimer(command, clock, "pending", wall_time_of(deadline_ns + self._to_wall_ns[clock]))
