"""Imitates the members of a release below level 8, for the tests of what the current code does with their logs.

A real member never serves at such a level. The imitation only writes entries that such a release could have written. It
does not pace timers as those releases did. The recorded logs and data directories cover that.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from tauraft import config
from tauraft.facade import version_checks
from tauraft.limits import LOWEST_LEVEL
from tauraft.server.replica import replica
from tauraft.server.replica.maintenance import maintenance
from tauraft.server.replica.maintenance.periodic import Upkeep
from tauraft.server.replica.proposing.proposer import Proposer
from tauraft.server.state_machine import levels


class OldUpkeep(Upkeep):
    """Serves at every level if this member offers only a low one."""

    def __init__(self, roster, *arguments):
        super().__init__(roster, *arguments)
        if self.offered_level < LOWEST_LEVEL:
            roster.lowest_level = levels.OLDEST


class OldProposer(Proposer):
    """Logs the receipts of levels 6 and 7, if necessary with an empty entry."""

    def _lacks_receipt(self):
        return any(plugins for _, _, plugins, *_ in self._machine.receipts.unlogged.values())

    def entries_applied(self):
        super().entries_applied()
        if self._lacks_receipt():
            self.look_at_timers()

    def _until_timer_ns(self):
        return 0 if self._lacks_receipt() else super()._until_timer_ns()

    def _batch_of(self, items, now_ns, wall_ns):
        batch, state = super()._batch_of(items, now_ns, wall_ns), self._machine.state
        if state.level >= LOWEST_LEVEL or not (receipts := self._machine.receipts.to_log()):
            return batch
        is_due = state.timers.is_any_due(max(now_ns, state.now_ns), max(wall_ns, state.wall_ns))
        is_certain = self._raft.last_index == self._machine.applied_index  # an entry in flight may set a timer
        return replace(batch, receipts=receipts, skips_timers=is_certain and not is_due)


def imitate_old_members(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(config._CHECKS, "max_level", lambda where, value: None if value is None else int(value))
    monkeypatch.setattr(version_checks, "LOWEST_LEVEL", levels.OLDEST)
    monkeypatch.setattr(maintenance, "Upkeep", OldUpkeep)
    monkeypatch.setattr(replica, "Proposer", OldProposer)
