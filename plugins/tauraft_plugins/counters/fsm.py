"""The state machines for counters and for unique ids, which are reserved in blocks.

A result that does not fit in 64 bits is refused (``overflow``), because it would not fit in a database column either.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import ClassVar, Final

from tauraft.errors import Refused
from tauraft.fsm import FSM, Context, Table, answers, applies
from tauraft.fsm.wording import worded
from tauraft_primitives.counters.messages import COUNTERS, IDS, LEAST, MOST, Add, Count, Reserve, Reset

# From this cluster level on, the row of a counter is deleted when ``Add`` brings it to 0.
DROPS_ZEROS: Final = 3


class Counters(FSM, name=COUNTERS, version=1):
    counters: Table[str, int]
    sql_views: ClassVar[Mapping[str, str]] = {"counters": "SELECT key AS name, value FROM tauraft_counters_counters"}

    @applies(Add)
    def add(self, command: Add, context: Context) -> int:
        total = self.counters.get(command.counter, 0) + command.n
        if not LEAST <= total <= MOST:
            raise Refused(
                "overflow",
                worded(
                    t"adding {command.n} to the counter {command.counter!r} would overflow a signed 64-bit integer; "
                    t"the counter is unchanged"
                ),
            )
        if total or context.level < DROPS_ZEROS:
            self.counters[command.counter] = total
        else:
            self.counters.pop(command.counter, None)
        return total

    @applies(Reset)
    def reset(self, command: Reset, context: Context) -> int:
        before = self.counters.get(command.counter, 0)
        if command.value:
            self.counters[command.counter] = command.value
        else:
            self.counters.pop(command.counter, None)
        return before

    @answers(Count)
    def count(self, query: Count) -> int:
        return self.counters.get(query.counter, 0)


class Ids(FSM, name=IDS, version=1):
    reserved: Table[str, int]  # name -> the last id that was reserved

    @applies(Reserve)
    def reserve(self, command: Reserve, context: Context) -> int:
        if command.forget:
            return self.reserved.pop(command.name, 0)
        last = max(self.reserved.get(command.name, 0), context.id_floor)
        if last + command.n > MOST:
            raise Refused(
                "overflow",
                worded(
                    t"reserving {command.n} more ids of {command.name!r} would overflow a signed 64-bit integer; none "
                    t"was reserved"
                ),
            )
        self.reserved[command.name] = last + command.n
        return last + 1
