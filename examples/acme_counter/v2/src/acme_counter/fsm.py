"""The state machine. The leader runs its commands, and every member stores what they did. Edit it, and deploy."""

from __future__ import annotations

from typing import Final

from acme_counter.messages import FSM_NAME, Add, Additions, Get
from tauraft import hookimpl
from tauraft.errors import Refused
from tauraft.fsm import FSM, Context, Table, answers, applies

MOST: Final = 2**53


class AcmeCounterFSM(FSM, name=FSM_NAME):
    """Stores the counters. tauraft provides snapshots, rollback, SQL, history and watches for each table."""

    counts: Table[str, int]
    additions: Table[str, int]

    @applies(Add)
    def add(self, command: Add, context: Context) -> int:
        total = self.counts.get(command.name, 0) + command.amount
        if abs(total) > MOST:
            # The caller gets this error, and nothing changes. Any other exception counts as a bug, and the command is
            # rolled back too.
            raise Refused("too-large", f"{command.name} would be {total}; nothing changed")
        self.counts[command.name] = total
        self.additions[command.name] = self.additions.get(command.name, 0) + 1
        return total

    @answers(Get)
    def get(self, query: Get) -> int:
        return self.counts.get(query.name, 0)

    @answers(Additions)
    def count_additions(self, query: Additions) -> int:
        return self.additions.get(query.name, 0)


@hookimpl
def tauraft_fsms() -> list[type[FSM]]:
    return [AcmeCounterFSM]
