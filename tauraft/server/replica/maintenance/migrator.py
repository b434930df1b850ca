"""Drives a migration on the leader: decides when the next portion runs, and rehearses the switch (SAFETY 94).

Only the times at which entries are proposed depend on the real clock. ``server.state_machine.upgrades.conversion``
applies the entries, and ``upgrades`` begins and abandons migrations.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from typing import Final

from tauraft.core import ProposalDropped
from tauraft.limits import SECOND_NS
from tauraft.protocol.system import Activate
from tauraft.server.replica.applying import Applying
from tauraft.server.replica.health.monitor import HealthMonitor
from tauraft.server.replica.health.states import HealthState, ObservedHealth
from tauraft.server.replica.maintenance.offers import Offers
from tauraft.server.replica.proposing.proposer import NEVER_NS, Proposer
from tauraft.server.replica.roster import Roster
from tauraft.server.state_machine import Migration

# While a member is behind, the leader rests this many times as long as a portion took. That member can then apply the
# portions several times as fast as new ones arrive.
CATCH_UP_FACTOR: Final = 5
MAX_REST_NS: Final = 2 * SECOND_NS  # A portion may seem slow only because the process was stopped meanwhile.
RETRY_NS: Final = SECOND_NS // 10


def rest_ns(took_ns: int, members: Iterable[ObservedHealth]) -> int:
    """Return how long to leave to other work after a portion that took ``took_ns``."""
    is_behind = any(one.state in (HealthState.CATCHING_UP, HealthState.SLOW) and not one.is_ready for one in members)
    return min(took_ns * (CATCH_UP_FACTOR if is_behind else 1), MAX_REST_NS)


class Migrator:
    """Proposes the entries of a migration, one at a time. ``due_ns`` is when ``step`` must be called at the latest."""

    def __init__(
        self, roster: Roster, proposer: Proposer, applying: Applying, health: HealthMonitor, offers: Offers
    ) -> None:
        self.due_ns = NEVER_NS
        self._raft, self._machine, self._clock = roster.raft, roster.machine, roster.clock
        self._proposer, self._applying, self._health, self._offers = proposer, applying, health, offers
        self._proposed = 0, 0  # the term and the index of the last entry
        self._waiting: tuple[int, int] | None = None  # the index and term of a rehearsed switch
        self._rests_after: Migration | None = None
        self._rests_until_ns = 0

    def step(self) -> bool:
        """Propose the next entry if it is due. Return True if nothing else may be proposed, so that the log drains."""
        raft, machine, conversion = self._raft, self._machine, self._machine.conversion
        row, now_ns = conversion.row, self._clock.monotonic_ns()
        if row is None or conversion.objection or conversion.lacks_rows:
            return False
        if machine.applied_term != raft.term or (raft.term, machine.applied_index) < self._proposed:
            return False
        if row != self._rests_after:
            self._rests_after, self._rests_until_ns = row, now_ns + self._rest_ns(conversion.progress(row))
        if now_ns < self._rests_until_ns:
            self.due_ns = self._rests_until_ns
            return False
        try:
            if (portion := conversion.next_portion()) is not None:
                self._proposed = raft.term, self._proposer.propose_alone(portion)
            elif not self._offers.is_declined((machine.state.paused, row.version, row.digest)):
                if raft.last_index > machine.applied_index:
                    return True
                return self._switch(row)
        except ProposalDropped:  # Leadership is being transferred, or too many bytes are uncommitted.
            self.due_ns = self._rests_until_ns = self._clock.monotonic_ns() + RETRY_NS
        return False

    def _rest_ns(self, progress: Migration) -> int:
        if progress.done == progress.total:
            return 0
        # On a simulated clock, a portion takes no time. A test must still be able to act during the migration.
        measured_ns = rest_ns(self._applying.portion_ns, self._health.members().values())
        return measured_ns or self._machine.activation.between_portions_ns

    def _switch(self, row: Migration) -> bool:
        """Rehearse the switch, and propose it. Return True if it must first wait for the time, as the next entry."""
        machine = self._machine
        entry, waiting, self._waiting = (machine.applied_index + 1, self._raft.term), self._waiting, None
        if waiting != entry:
            self._applying.run_long(partial(machine.conversion.rehearse, *entry, self._raft.me.peer_id))
        if not machine.conversion.objection:
            if not self._proposer.pacing.knows_time:  # a long rehearsal outlasts the voters' clock readings
                self._waiting, self.due_ns = entry, self._clock.monotonic_ns() + RETRY_NS
                return True
            command = Activate(
                machine.state.paused, row.version, row.digest, row.package, row.trial, machine.conversion.rehearsed
            )
            self._proposed = self._raft.term, self._proposer.propose_alone(command)
        return False
