"""Carries out an operator's requests to abandon a plugin's upgrade, and to repeat it. Both run on the leader."""

from __future__ import annotations

from typing import Any, Final

from tauraft.errors import Refused
from tauraft.protocol.system import AbandonUpgrade
from tauraft.server.administration.waiting import must_lead, wait_or_raise
from tauraft.server.replica import Intake, Roster, Upgrades
from tauraft.server.state_machine import ABANDONED, Machine, TrialState, judge

COMMIT_TIMEOUT_S: Final = 10.0


async def abandon(roster: Roster, intake: Intake, upgrades: Upgrades, arguments: dict[str, Any]) -> int:
    """Abandon the upgrade to all versions of a plugin that are on offer, and return the version that stays."""
    must_lead(roster)
    name, system = arguments["name"], roster.machine.system
    if name in system.manifest and (versions := upgrades.offers.candidates(name)):
        version, digest = versions[-1]
        intake.propose_system(AbandonUpgrade(name, 0, version, digest, ABANDONED))

        def is_abandoned() -> bool:
            return name in system.trials and system.trials[name].failure == ABANDONED

        def is_decided() -> bool:
            return is_abandoned() or name not in system.manifest or system.manifest[name].version >= version

        await wait_or_raise(intake, is_decided, COMMIT_TIMEOUT_S, f"the upgrade of {name} is not abandoned yet")
        if is_abandoned():
            return system.manifest[name].version
    if name not in system.manifest:
        raise Refused("no-such-plugin", f"no plugin {name!r} is active on this cluster; nothing was done")
    raise Refused(
        "no-upgrade",
        f"version {system.manifest[name].version} of {name} is active, which cannot be undone, and no further upgrade "
        "is under way; nothing was done. To keep one from beginning, set max_versions",
    )


async def repeat(machine: Machine, intake: Intake, upgrades: Upgrades, name: str) -> None:
    """Begin a plugin's upgrade again if it has failed or was abandoned."""
    machine = machine
    trial = machine.system.trials.get(name)
    if trial is None or judge(trial, upgrades.offers.voters) is not TrialState.FAILED:
        return

    def has_begun() -> bool:
        return name not in machine.system.trials or machine.system.trials[name].number != trial.number

    await wait_or_raise(intake, lambda: machine.state.paused != name, COMMIT_TIMEOUT_S, f"{name} is still catching up")
    intake.propose_system(upgrades.retrial(name, trial))
    await wait_or_raise(intake, has_begun, COMMIT_TIMEOUT_S, f"the new trial of {name} is not committed yet")
