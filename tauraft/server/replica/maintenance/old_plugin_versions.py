"""Frees a replica from the classes of plugin versions that the cluster no longer runs (SAFETY 62).

Replaying the log across an upgrade needs the old version's class, and so does loading an earlier snapshot. After an
upgrade, a replica therefore takes two snapshots, and discards its log up to the first one. The first is the fallback in
case the second is damaged. Earlier snapshots can no longer be loaded, because the log does not reach back to them. The
discarded entries can no longer be sent to a new member either.

The same happens after a plugin is retired, and after an upgrade has failed. The plugin's author will fix a failed
upgrade in place, and a replay with the fixed code would then succeed where the other members failed.

It also happens when the cluster reaches level 8, because the entries before that run the installed handlers (SAFETY 100).

None of this is replicated or stored. After a restart, the replica works out from its snapshots' headers what is left to
do. The members share the result (``Remarks.cleared``) in their health frames, for the status to show.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import trio

from tauraft.core import Index
from tauraft.errors import TauraftError
from tauraft.server.replica.availability import Availability
from tauraft.server.replica.health.monitor import HealthMonitor
from tauraft.server.replica.health.remarks import Versions
from tauraft.server.replica.intake import Intake
from tauraft.server.replica.maintenance.periodic import Upkeep
from tauraft.server.replica.snapshots.compaction import Compaction
from tauraft.server.replica.snapshots.mover import SnapshotMover
from tauraft.server.replica.stored_log import StoredLog, entries_after
from tauraft.server.state_machine import Machine, levels, read_header, receipts_in
from tauraft.storage.snapshot_store import Manifest
from tauraft.util.names import SYSTEM, is_bundled

RETIRED: Final = 0  # stands for the version of a retired plugin
STEP_PAUSE_S: Final = 0.2


def versions_of(machine: Machine) -> Versions:
    """Return the active version of each plugin, or ``RETIRED``. Bundled plugins never lose a class, and are left out."""
    system = machine.system
    found = dict.fromkeys(system.retired, RETIRED) | {name: row.version for name, row in system.manifest.items()}
    return {name: version for name, version in found.items() if not is_bundled(name)}


class OldVersions:
    """Tracks up to which entry a replica's log may need old plugin code, and gets that part of the log discarded.

    All methods are called in the engine's event loop.
    """

    def __init__(
        self,
        machine: Machine,
        log: StoredLog,
        snapshots: SnapshotMover,
        compaction: Compaction,
        health: HealthMonitor,
        availability: Availability,
        intake: Intake,
        upkeep: Upkeep,
    ) -> None:
        self._machine, self._log, self._mover, self._compaction = machine, log, snapshots, compaction
        self._health, self._availability, self._intake, self._upkeep = health, availability, intake, upkeep
        self._generation = self._machine.generation
        self._rows: list[object] = []  # the system rows from which the next two attributes were derived
        self._versions = versions_of(self._machine)
        self._level = self._machine.state.level
        self._failures = self._failed_trials()
        # The last entry that may need old code of each plugin. ``SYSTEM`` stands for the entries below level 8.
        self._needed_through: dict[str, Index] = {}
        self._snapshots: set[Index] = set()  # the indexes of the snapshots that were seen while there was work to do
        self._is_working = False

    def start(self) -> None:
        """Resume what an earlier process left undone. Call this when the replica runs, before it applies an entry."""
        newest = self._log.snapshot.index
        if changed := [name for name, version in self._versions.items() if version != 1]:
            stored = [one for one in self._mover.stored() if one.meta.index <= newest]
            self._snapshots = {one.meta.index for one in stored}
            for name in changed:
                # The entries before the oldest snapshot with this version are unknown, so assume the worst of them.
                self._needed_through[name] = newest
                for manifest in stored:
                    if _version_in(manifest, name) != self._versions[name]:
                        break
                    self._needed_through[name] = manifest.meta.index
        # A new trial erases the record of a failed upgrade, so any trial may stand for one.
        self._needed_through |= dict.fromkeys(self._machine.system.trials, newest)
        if self._versions and self._level >= levels.LOGS_EFFECTS and self._has_entries_with_receipts():
            self._needed_through[SYSTEM] = newest
        self._update()

    def applied(self) -> None:
        """Check whether the entry or snapshot that was just applied has changed the version of a plugin."""
        machine, system = self._machine, self._machine.system
        # This runs for every entry, and ``dict.values`` is much faster than the tables' own method, which sorts.
        rows = [machine.generation, *dict.values(system.manifest.rows), *dict.values(system.trials.rows)]
        if rows == self._rows:
            return
        versions, failures = versions_of(machine), self._failed_trials()
        changed = {name for name, version in versions.items() if self._versions.get(name, version) != version}
        changed |= {name for name, _ in failures - self._failures}
        if self._versions and self._level < levels.LOGS_EFFECTS <= machine.state.level:
            changed.add(SYSTEM)
        self._level = machine.state.level
        if machine.generation != self._generation:  # a snapshot has replaced entries that this replica never applied
            changed |= {name for name, version in versions.items() if version != 1 and name not in self._versions}
            changed |= set(system.trials)
        self._rows, self._generation, self._versions, self._failures = rows, machine.generation, versions, failures
        self._needed_through |= dict.fromkeys(changed, machine.applied_index)
        self._update()

    def _has_entries_with_receipts(self) -> bool:
        store = self._log.store
        return any(receipts_in(entries_after(store, store.first_index - 1)))

    def _failed_trials(self) -> set[tuple[str, int]]:
        return {(name, trial.number) for name, trial in self._machine.system.trials.items() if trial.failure}

    def _update(self) -> None:
        """Publish which plugins are cleared, and start the background task if some are not."""
        first = self._log.store.first_index
        needed = self._needed_through = {name: last for name, last in self._needed_through.items() if last >= first}
        cleared = {name: version for name, version in self._versions.items() if version != 1 and name not in needed}
        if self._versions and self._level >= levels.LOGS_EFFECTS and SYSTEM not in needed:
            cleared[SYSTEM] = levels.LOGS_EFFECTS
        self._compaction.owed_index = max(needed.values(), default=0)
        if cleared != self._health.remarks.cleared:
            self._health.remarks.cleared = cleared
            self._health.report_soon()
            self._intake.wake()
        if needed and not self._is_working and self._mover.spawn is not None:
            self._is_working = True
            self._mover.spawn(self._work)

    async def _work(self) -> None:
        while self._needed_through:
            if self._has_reliable_rows():
                await self._step(max(self._needed_through.values()))
            self._update()
            await trio.sleep(STEP_PAUSE_S)
        self._is_working = False
        self._snapshots.clear()

    def _has_reliable_rows(self) -> bool:
        return self._availability.condition.may_drop_old_versions

    async def _step(self, needed_through: Index) -> None:
        newest = self._log.snapshot.index
        self._snapshots.add(newest)
        if fallbacks := [index for index in self._snapshots if needed_through <= index < newest]:
            self._compaction.discard_through(min(fallbacks))
        elif self._machine.applied_index > newest:
            await self._compaction.take_soon()
        else:
            # The second snapshot needs a later entry. In an idle cluster, a repeated announcement provides one.
            with suppress(TauraftError):  # there is no leader, or the queue is full
                self._intake.propose_system(self._upkeep.announcement())
            await trio.sleep(STEP_PAUSE_S)


def _version_in(manifest: Manifest, name: str) -> int:
    """Return the plugin's active version in a snapshot. During a migration, a later item names the coming version."""
    return next((version for fsm, version, *_ in read_header(manifest.extra).active if fsm == name), RETIRED)
