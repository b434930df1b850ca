"""Converts a plugin's rows as the leader directs, so that only the switch needs the new version (SAFETY 94).

The replicated part is the row in ``System.migrations``, which depends only on the commands. The staged tables are this
replica's own. If it cannot fill them, it goes on without them, and has an *objection*, which ``replica.maintenance``
turns into an ``AbandonUpgrade`` command. ``activation`` runs the plugin's code, and ends the pause.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from tauraft.fsm.tables import ABSENT, MODULUS, row_hash
from tauraft.protocol.system import AbandonUpgrade, Activate, BeginMigration, ContinueMigration
from tauraft.server.state_machine.effects.indexing import local_bytes
from tauraft.server.state_machine.runner import Runner
from tauraft.server.state_machine.tables import Migration, Trial
from tauraft.server.state_machine.upgrades.activation import (
    DIFFERS,
    NO_SPACE,
    NOT_MIGRATED,
    RAISED,
    Activation,
    failure_of,
)
from tauraft.server.state_machine.upgrades.plugin_schemas import is_editable, required_digest
from tauraft.server.state_machine.upgrades.successor import Successor


class Conversion:
    """Applies the commands of a migration at cluster level 5 or above."""

    def __init__(self, runner: Runner, activation: Activation) -> None:
        self.portions = 0  # counted by this process
        self._runner, self._activation = runner, activation
        self._state = runner.state
        self._system, self._tables = runner.state.system, runner.state.tables
        self._objection = 0, ""  # the number of the trial, and a value for ``Trial.failure``
        self.rehearsed = b""  # the value for ``Activate.rehearsed`` after this replica's last rehearsal
        self._rehearsed_at = 0, 0  # the index and the term of that entry

    @property
    def row(self) -> Migration | None:
        """The paused plugin's migration, if the leader drives it and it has not reached the switch."""
        row = self._system.migrations.get(self._state.paused) if self._state.paused else None
        return row if row is not None and row.trial and row.postponed is None else None

    @property
    def lacks_rows(self) -> bool:
        """Whether other replicas may have staged tables that this one lacks. It must then take no snapshot."""
        return self.row is not None and self._state.successor is None

    @property
    def objection(self) -> str:
        """Why this replica wants the migration abandoned, or an empty string."""
        row = self.row
        return self._objection[1] if row is not None and row.trial == self._objection[0] else ""

    def progress(self, row: Migration) -> Migration:
        """Return ``row`` with this replica's own counts, which are one portion ahead of those in the log."""
        successor = self._state.successor
        if not row.trial or successor is None:
            return row
        return replace(row, done=successor.position.get(0, 0), total=successor.total_rows)

    def next_portion(self) -> ContinueMigration | None:
        """Return the command for the next portion, or None if all rows are converted."""
        successor = self._state.successor
        assert successor is not None
        done, total = successor.position.get(0, 0), successor.total_rows
        self._tables.fold(self._tables.stale_rows)
        state = sum(table.digest for table in successor.staged) % MODULUS
        return ContinueMigration(done, total, state.to_bytes(16)) if done < total else None

    def begin(self, command: BeginMigration) -> None:
        runner, name = self._runner, command.fsm_name
        trial = self._system.trials.get(name)
        if runner.state.paused or trial is None or trial.number != command.trial or trial.failure:
            return  # This is a duplicate proposal, or the upgrade was abandoned meanwhile.
        runner.state.paused = name
        row = Migration(trial.version, trial.digest, command.package, 0, 0, None, trial.number, command.handles_ends)
        self._activation.note_progress(name, row)
        if not runner.registry.can_run(name, trial.version, required_digest(name, trial.digest, runner.state.level)):
            return
        if (error := self._activation.stage(name, trial.version)) is not None:
            self._objection = row.trial, failure_of(error, RAISED)
        elif runner.state.successor is not None:
            self._convert_portion(row, runner.state.successor)

    def proceed(self, command: ContinueMigration) -> None:
        row, successor = self.row, self._state.successor
        if row is None:
            return
        self._activation.note_progress(self._state.paused, replace(row, done=command.done, total=command.total))
        if successor is not None:
            if command != self.next_portion():
                self._objection = row.trial, DIFFERS
            self._convert_portion(row, successor)

    def _convert_portion(self, row: Migration, successor: Successor) -> None:
        tables = self._tables
        hidden_rows = tables.hidden_rows
        self.portions += 1
        done = self._activation.migrate_portion(successor.position.get(0, 0))
        if isinstance(done, BaseException):
            self._activation.drop_successor()
            self._objection = row.trial, NOT_MIGRATED
            return
        tables.begin()
        successor.position[0] = done
        tables.commit()
        # Like rewritten rows, staged rows count towards this replica's next snapshot, but not towards a checkpoint.
        # They count as a quarter, because each snapshot also writes all the old rows, which have not changed.
        tables.rewritten_rows += (tables.hidden_rows - hidden_rows) // 4
        tables.hidden_rows = hidden_rows

    def rehearse(self, index: int, term: int, proposer: str) -> None:
        """Switch to the new version as the entry ``index`` would, undo that, and object if it has failed."""
        runner, tables, row = self._runner, self._tables, self.row
        successor = runner.state.successor
        assert row is not None and successor is not None
        context, before_bytes = runner.context, tables.size_bytes()
        old_index_bytes = local_bytes([successor.old])
        context.index, context.term, context.proposer = index, term, proposer
        tables.consist_of([table for table in tables if not table.is_staged])
        with self._activation.undoing_upgrades():
            runner.state.revision += 1
            error = self._activation.upgrade(runner.state.paused, row.version, is_rehearsal=True)
            after_bytes = tables.size_bytes() + tables.growth().size_bytes
            self.rehearsed = self._hash_of_switch() if is_editable(runner.state.paused, runner.state.level) else b""
        self._rehearsed_at = index, term
        after_bytes += local_bytes([successor.new]) - old_index_bytes
        runner.handlers.clear()
        # The tables stay even after a failure, because the next leader may succeed before it hears the objection.
        runner.state.successor = successor
        for table in successor.staged:
            table.stage()
            tables.add(table)
        if error is not None:
            self._objection = row.trial, failure_of(error, RAISED)
        elif after_bytes > max(before_bytes, runner.state.quota_bytes):  # SAFETY 95
            self._objection = row.trial, NO_SPACE

    def _hash_of_switch(self) -> bytes:
        """Hash the paused plugin's new rows, all that ``upgrade`` has just written, and the revision."""
        tables = self._tables
        tables.fold(tables.stale_rows)
        total = self._state.revision + sum(table.digest for table in tables if table.owner == self._state.paused)
        for name, key, old, new in tables.uncommitted():
            if (table := tables.find(name)) is not None and table.differs(old, new):
                row = b"" if new is ABSENT else table.row_codec.encode_accepted(new)
                total += row_hash(name, table.key_codec.encode_accepted(key), row)
        return (total % MODULUS).to_bytes(16)

    def finish(self, command: Activate) -> bool:
        """Switch to the new version. Return False if this replica's migration differs from the leader's (SAFETY 117)."""
        if self.row is None:
            return True  # A recovery has given the migration up.
        context, hashes = self._runner.context, []
        # The leader is not held to its own rehearsal, because the others must be able to fetch some member's state.
        is_checked = bool(command.rehearsed) and (context.index, context.term) != self._rehearsed_at
        if self.lacks_rows:
            # The plugin's code has failed on this replica alone. The next checkpoint gets its state replaced.
            self._state.revision += 1
            self._activation.note_failed(command, NOT_MIGRATED)
        else:
            self._activation.switch(command, lambda: hashes.append(self._hash_of_switch() if is_checked else b""))
        # Nothing is staged any more, so this only begins the catch-up.
        self._activation.abandon_migration(command.fsm_name)
        return not is_checked or hashes == [command.rehearsed]

    def abandon(self, command: AbandonUpgrade) -> None:
        runner, trials, name = self._runner, self._system.trials, command.fsm_name
        trial, active = trials.get(name), self._system.manifest.get(name)
        if active is None or active.version >= command.version:
            return
        if command.trial and (trial is None or trial.number != command.trial):
            return
        runner.state.revision += 1
        self._activation.abandon_migration(name)
        if command.failure:
            # With a new number, no delayed command for the old trial can replace this record.
            failed = Trial(command.version, command.digest, runner.state.revision, failure=command.failure)
            runner.in_own_scope(partial(trials.__setitem__, name, failed))
        else:
            runner.in_own_scope(partial(trials.pop, name, None))
