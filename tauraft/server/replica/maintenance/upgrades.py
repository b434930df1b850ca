"""Decides when a plugin's next version is tried, migrated to or given up (docs/internals/upgrades.md).

This module does no I/O. ``periodic`` proposes the commands that it returns, and ``migrator`` drives a migration that has
begun.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from tauraft.core import Member
from tauraft.errors import InvalidCommand
from tauraft.fsm import Message
from tauraft.protocol.calls import VersionStanding
from tauraft.protocol.system import AbandonUpgrade, Activate, BeginMigration, TryVersion
from tauraft.server.replica.maintenance.offers import Offers
from tauraft.server.state_machine import (
    ABANDONED,
    Machine,
    Trial,
    Trials,
    TrialState,
    judge,
    may_pass_later,
    may_replace,
)

# A trial that has failed for a reason that may pass is repeated after this long. The wait doubles up to the second value.
RETRIAL_TICKS: Final = 50
MAX_RETRIAL_TICKS: Final = 3_000


class Upgrades:
    """One replica's part in the upgrades of plugins."""

    def __init__(self, me: Member, machine: Machine, trials: Trials, offers: Offers) -> None:
        self.offers = offers
        self.caught_up_at = -1  # the revision at which this process finished catching up after its start
        self._me, self._machine, self._registry, self._trials = me, machine, machine.registry, trials
        self._retrials: dict[str, tuple[int, int, int]] = {}  # by plugin: the trial's number, its first tick, the wait
        self._tried_under: dict[str, tuple[int, object]] = {}  # by plugin: its trial's number, and ``_conditions`` then

    @property
    def awaits_retrial(self) -> bool:
        return bool(self._retrials)

    def member_commands(self) -> Iterator[Message[Any]]:
        """Yield the commands that report this replica's results of trials, and its objection to a migration.

        Yield a request for a new trial in two cases:

        - A trial is waiting for this replica's result, but this process neither has one nor is computing one. That can
          happen after a restart.
        - A trial failed before this process started, so the cause may have been fixed since.
        """
        machine = self._machine
        if machine.state.is_discarded:
            return  # The snapshot that is being loaded has the staged tables, and the current trials.
        for name, trial in machine.system.trials.items():
            if name == machine.state.paused and (machine.conversion.objection or machine.conversion.lacks_rows):
                yield _ending(name, trial, machine.conversion.objection)
            if name == machine.state.paused or (name, trial.version, trial.digest) not in self.offers.own():
                continue
            has_said = any(Member(one.peer_id, one.incarnation) == self._me for one in trial.results)
            result = self._trials.result(name, trial.number)
            verdict = judge(trial, self.offers.voters)
            if result is not None and not has_said:
                yield result
            elif self._trials.is_under_way(name, trial.number):
                continue
            elif verdict is TrialState.WAITS and not has_said:
                yield TryVersion(name, trial.version, trial.digest)
            elif verdict is TrialState.FAILED and self._may_be_fixed(trial):
                yield self.retrial(name, trial)

    def _may_be_fixed(self, trial: Trial) -> bool:
        return trial.number <= self.caught_up_at and trial.failure != ABANDONED

    def retrial(self, name: str, trial: Trial) -> Message[Any]:
        """Return the command that begins a failed or abandoned upgrade again."""
        if trial.failure == ABANDONED:
            return _ending(name, trial)
        # Begin with the oldest version again, because the trial may be that of a later one in its place.
        return TryVersion(name, *next(iter(self.offers.candidates(name)), (trial.version, trial.digest)))

    def leader_commands(self, ticks: int, has_waited: bool) -> list[Message[Any]]:
        """Return the commands that move each plugin through the offered versions, or end what is no longer offered."""
        system, agreed = self._machine.system, self.offers.agreed(has_waited)
        self._retrials = {name: row for name, row in self._retrials.items() if name in agreed}
        steps = {name: self._next_step(name, versions, ticks) for name, versions in agreed.items()}
        for name, trial in system.trials.items():
            if name in system.manifest and self.offers.is_declined((name, trial.version, trial.digest)):
                steps[name] = _ending(name, trial)
        return [step for step in steps.values() if step is not None]

    def _next_step(self, name: str, versions: list[tuple[int, bytes]], ticks: int) -> Message[Any] | None:
        """Return the next command that moves a plugin towards the last of ``versions``, or None if it has to wait.

        A plugin that is new to the cluster begins with its newest version. Otherwise every voter must pass a trial of
        each version in turn. If one fails, a later version may take its place
        (``server.state_machine.upgrades.trials``).
        """
        machine, registry = self._machine, self._registry
        active, trial = machine.system.manifest.get(name), machine.system.trials.get(name)
        versions = versions[-1:] if active is None else versions
        if trial is not None and self._tried_under.get(name, (0,))[0] != trial.number:
            self._tried_under[name] = trial.number, self._conditions()
        if active is not None and machine.state.paused:
            return None
        if trial is None or (trial.version, trial.digest) not in versions:
            return self._activation(name, *versions[0]) if active is None else TryVersion(name, *versions[0])
        verdict = judge(trial, self.offers.voters)
        if verdict is not TrialState.FAILED or active is None:
            return self._migration(name, trial) if verdict is TrialState.PASSED else None
        old, failed = registry.class_of(name, active.version), registry.class_of(name, trial.version)
        may_pass, later = may_pass_later(trial), [one for one in versions if one[0] > trial.version]
        for version, digest in later:
            if may_replace(registry.class_of(name, version), failed, old, may_pass_later=may_pass):
                return TryVersion(name, version, digest)
        is_due = bool(later) if trial.failure == ABANDONED else may_pass and self._is_retrial_due(name, trial, ticks)
        return self.retrial(name, trial) if is_due else None

    def _activation(self, name: str, version: int, digest: bytes) -> Activate:
        return Activate(name, version, digest, self._registry.package_of(name, version))

    def _migration(self, name: str, trial: Trial) -> BeginMigration:
        handles_ends = bool(self._registry.class_of(name, trial.version).session_ended_handlers())
        return BeginMigration(name, trial.number, self._registry.package_of(name, trial.version), handles_ends)

    def _is_retrial_due(self, name: str, trial: Trial, ticks: int) -> bool:
        number, since, wait = self._retrials.get(name, (trial.number, ticks, RETRIAL_TICKS))
        if number != trial.number:
            since, wait = ticks, min(2 * wait, MAX_RETRIAL_TICKS)
        self._retrials[name] = trial.number, since, wait
        return ticks - since > wait or self._tried_under[name][1] != self._conditions()

    def _conditions(self) -> object:
        """Return the quota and the active versions. A failed trial may pass as soon as either has changed."""
        system = self._machine.system
        return system.quota, [row.version for row in system.manifest.values()]

    def is_under_way(self, name: str) -> bool:
        """Return whether a plugin is on its way to a later version, without anything for an operator to do."""
        trial = self._machine.system.trials.get(name)
        if trial is None or (name, trial.version, trial.digest) not in self.offers.own():
            return bool(self.offers.candidates(name))
        return judge(trial, self.offers.voters) is not TrialState.FAILED or self._may_be_fixed(trial)

    def standing(self, name: str) -> VersionStanding:
        """Return which version of a plugin is active, and whether a start should wait for a later one."""
        active = self._machine.system.manifest.get(name)
        if active is None:
            return VersionStanding()
        # Until this process has caught up, it has not decided whether to repeat a failed trial.
        is_switching = bool(self.offers.candidates(name)) and (self.caught_up_at < 0 or self.is_under_way(name))
        return VersionStanding(active.version, self.offers.is_held(name), is_switching)

    def is_awaited_by(self, payload: bytes) -> bool:
        """Return whether a message, or a part of it, needs a plugin version that is about to become active."""
        if not self._registry.upgradable or not (outdated := self._machine.outdated_plugins()):
            return False
        try:
            whole = self._registry.decode(payload)
            parts = [(payload, whole), *self._registry.check_parts(whole)]
        except InvalidCommand:
            return False
        return any(
            one.fsm in outdated and self._machine.why_too_new(one, part) and self.is_under_way(one.fsm)
            for part, one in parts
        )


def _ending(name: str, trial: Trial, failure: str = "") -> AbandonUpgrade:
    return AbandonUpgrade(name, trial.number, trial.version, trial.digest, failure)
