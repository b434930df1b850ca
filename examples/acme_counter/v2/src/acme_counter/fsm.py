"""The state machine, in two versions. The cluster runs version 1 until every voter has this package, then version 2.

Version 1 must not change, because replicas still use it to replay the older log entries.
"""

from __future__ import annotations

from typing import Final

from acme_counter.messages import FSM_NAME, Add, Additions, Get
from tauraft import hookimpl
from tauraft.errors import Refused
from tauraft.fsm import FSM, Context, QueryContext, Table, answers, applies, migrates

MOST: Final = 2**53


class AcmeCounterFSM(FSM, name=FSM_NAME, version=1):
    """Stores the counters. tauraft provides snapshots, rollback, SQL, history and watches for each table."""

    counts: Table[str, int]

    @applies(Add)
    def add(self, command: Add, context: Context) -> int:
        total = self.counts.get(command.name, 0) + command.amount
        if abs(total) > MOST:
            # The caller gets this error, and nothing changes. Any other exception counts as a bug, and the command is
            # rolled back on every replica.
            raise Refused("too-large", f"{command.name} would be {total}; nothing changed")
        self.counts[command.name] = total
        return total

    @answers(Get)
    def get(self, query: Get) -> int:
        return self.counts.get(query.name, 0)


class AcmeCounterFSM2(AcmeCounterFSM, version=2):
    """Also counts how often something was added. Everything else is as in version 1."""

    additions: Table[str, int]

    @migrates(AcmeCounterFSM, "counts")
    def count_first_addition(self, name: str, total: int, context: QueryContext) -> tuple[str, int]:
        """Keep a row of ``counts``, and fill the new table. tauraft calls this for each row, a few rows at a time."""
        self.additions[name] = 1  # an existing counter was added to at least once
        return name, total

    def add(self, command: Add, context: Context) -> int:
        total = super().add(command, context)
        self.additions[command.name] = self.additions.get(command.name, 0) + 1
        return total

    @answers(Additions)
    def count_additions(self, query: Additions) -> int:
        return self.additions.get(query.name, 0)


@hookimpl
def tauraft_fsms() -> list[type[FSM]]:
    return [AcmeCounterFSM, AcmeCounterFSM2]
