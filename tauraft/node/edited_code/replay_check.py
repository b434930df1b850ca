"""Saves digests of the plugins' rows and timers below level 8, and compares them when the next start replays the log.

From level 8 on, nothing is saved, because the log itself has the results of third-party code. A difference is passed to
``replica.result_check`` (SAFETY 99, docs/internals/replays.md).
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

import trio

from tauraft.node.evidence_file import EvidenceFile, SavedDigests, SavedEvidence
from tauraft.server.replica import Applying, Availability, Intake, ResultCheck, Roster, StoredLog
from tauraft.server.state_machine import REVISIONS, Difference, Machine, Receipt, levels
from tauraft.util.logs import get_logger
from tauraft.util.names import is_bundled

SAVE_EVERY_S: Final = 1.0  # the minimum time between two saves of all digests; nothing is saved while nothing changes
_log = get_logger("tauraft.plugins")


class ReplayCheck:
    """Checks that a replay gives each plugin the same rows as before. Create it before the replica applies any entry."""

    def __init__(
        self,
        roster: Roster,
        availability: Availability,
        intake: Intake,
        applying: Applying,
        results: ResultCheck,
        log: StoredLog,
        file: EvidenceFile,
    ) -> None:
        self._roster, self._availability, self._intake = roster, availability, intake
        self._applying, self._results = applying, results
        self._machine, self._file = roster.machine, file
        self._of_all, self._of_third_party, receipts = file.load(log.store)
        self._saved_through = max(self._of_all.entry, self._of_third_party.entry, *(one[0] for one in receipts))
        self.wants_skipping = trio.Event()  # set if the node should close the replica, and use ``passing_difference``
        self._has_plugin_run = False
        self._machine.receipts.expect(receipts, self._machine.applied_index)
        self._machine.receipts.on_made = self._save_receipt
        results.check_saved = self._compare
        results.forget_saved = self._forget
        results.saved_at = self._of_all.entry

    def may_skip(self, difference: Difference) -> bool:
        """Return whether a saved digest could show that ``difference`` has passed."""
        return bool(self._of_all.whole) and difference.index < self._of_all.entry

    async def run(self) -> None:
        """Save the digests of all plugins periodically, and when this task is cancelled. Return at level 8."""
        try:
            while self._machine.state.level < levels.LOGS_EFFECTS:
                applied = trio.Event()
                self._intake.when_applied(self._machine.applied_index + 1, applied.set)
                await applied.wait()
                await trio.sleep(SAVE_EVERY_S)
                if self._machine.state.revision != self._of_all.revision:
                    self._save_all()
                self._file.close()  # a node may have a thousand idle namespaces
        finally:
            self._save_all()
            self._machine.receipts.on_made = lambda receipt: None
            self._file.close()

    def _compare(self) -> None:
        for saved, compute in (self._of_all, SavedDigests.of_all), (self._of_third_party, SavedDigests.of_third_party):
            if saved.entry == self._machine.applied_index and self._machine.receipts.difference is None:
                self._applying.run_long(partial(self._judge, saved, compute))

    def _judge(self, saved: SavedDigests, compute: Callable[[Machine], SavedDigests]) -> None:
        machine = self._machine
        differing = saved.differing(compute(machine))
        if saved.revision:
            has_shifted = saved.revision != machine.state.revision
        else:  # 0.6.0 saved no revision
            has_shifted = bool(differing) and self._results.has_met_unopened
        if not (differing or has_shifted) or not machine.receipts.third_party:
            return
        suspects = frozenset(name for name in differing if not is_bundled(name))
        if not saved.revision and not has_shifted and len(suspects) < len(differing):
            self._accept_replay_of_0_6_0(differing)
            return
        what = f"the rows{' or timers' if saved.timers else ''} of {', '.join(differing)}" if differing else REVISIONS
        machine.receipts.difference = Difference(saved.entry, what, suspects)

    def _accept_replay_of_0_6_0(self, differing: list[str]) -> None:
        """Serve a replay that differs from digests of 0.6.0, which did so at its own starts, and kept no better state."""
        _log.error(
            "%s: replaying a log of tauraft 0.6.0 gave %s other rows than before, because a third-party handler is "
            "not deterministic or was edited. Check what that handler has written since the last snapshot",
            self._roster.namespace, ", ".join(differing),
        )  # fmt: skip
        self._forget()

    def _save_receipt(self, receipt: Receipt) -> None:
        """Save the evidence for an entry whose callers are about to be answered."""
        index, steps, plugins, *_ = receipt
        # Until third-party code has run, a replay has the same timers, so it cannot run such code either.
        self._has_plugin_run |= bool(plugins)
        # Evidence against this replay may still come from later entries, and must not be overwritten.
        if index <= self._saved_through or index < self._results.replay_end or not self._has_plugin_run:
            return
        if plugins and self._machine.state.level < levels.LOGS_EFFECTS:  # this entry may have raised the level
            self._of_third_party = SavedDigests.of_third_party(self._machine)
        if plugins or steps[0] != steps[-1]:
            self._save()

    def _save_all(self) -> None:
        machine = self._machine
        is_needed = machine.state.level < levels.LOGS_EFFECTS and machine.receipts.third_party
        if not is_needed or not self._availability.condition.may_save_digests:
            return
        if machine.applied_index >= self._saved_through and machine.applied_index > self._of_all.entry:
            self._of_all = SavedDigests.of_all(machine)
            self._save()

    def _forget(self) -> None:
        if self._of_all.entry or self._of_third_party.entry or self._machine.state.level < levels.LOGS_EFFECTS:
            self._of_all = self._of_third_party = SavedDigests()
            self._file.save(self._machine.applied_index, self._machine.applied_term, SavedEvidence())
            self._file.close()

    def _save(self) -> None:
        machine = self._machine
        evidence = SavedEvidence(self._of_all, self._of_third_party, [*machine.receipts.unlogged.values()])
        self._file.save(machine.applied_index, machine.applied_term, evidence)
