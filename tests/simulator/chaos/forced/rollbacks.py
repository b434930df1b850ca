"""Provides the steps that roll the ledger's second release back at each stage of its upgrade (SAFETY 93, 94)."""

from __future__ import annotations

from typing import Any
from unittest.mock import patch

import trio

from tauraft.server.replica.maintenance.upgrades import Upgrades
from tauraft.server.state_machine import Trials, TrialState, judge
from tests.simulator.chaos.forced.script import Stage, forces
from tests.simulator.chaos.forced.upgrades import EXTRA_ACCOUNTS, begin_migration
from tests.simulator.chaos.migrations.ledger import NAME


async def _install(stage: Stage) -> None:
    assert stage.rollouts is not None
    await stage.rollouts.install(2)
    await stage.settled()


async def _roll_back(stage: Stage) -> None:
    """Roll back under a lock of another plugin, and check that each member runs version 1 with all its rows."""
    assert stage.rollouts is not None
    async with stage.program() as (_, cluster), cluster.lock(f"rollback {len(stage.nemesis.done)}") as hold:
        await stage.rollouts.roll_back()
        await stage.settled()
        await cluster.kv.put("after a rollback", b"")
        await stage.world.wait_until(lambda: not stage.machine.state.paused and NAME not in stage.machine.system.trials)
        assert not hold.lost.is_set(), "a rollback has cost another plugin's lock"
    for node in stage.world.nodes:
        assert node.replica is not None and node.replica.availability.missing_plugin is None, (
            f"{node.peer_id} has stopped"
        )
        ledger: Any = node.replica.machine.state.fsms[NAME]
        assert [ledger.sums.get(f"extra-{number}") for number in range(EXTRA_ACCOUNTS)] == [1] * EXTRA_ACCOUNTS


def trial_is(stage: Stage, state: TrialState) -> bool:
    trial = stage.machine.system.trials.get(NAME)
    return trial is not None and judge(trial, stage.machine.membership.voters) is state


@forces()
async def roll_back_before_the_trial(stage: Stage) -> None:
    holder = stage.followers[0]
    holder.max_versions = ((NAME, 1),)
    await _install(stage)
    await trio.sleep(3)
    assert NAME not in stage.machine.system.trials, "a version has been tried although a member holds it back"
    await _roll_back(stage)
    holder.max_versions = ()


@forces("trial ended by a rollback")
async def roll_back_during_the_trial(stage: Stage) -> None:
    with patch.object(Trials, "_try", lambda *_: trio.sleep_forever()):  # A trial takes no simulated time otherwise.
        await _install(stage)
        await stage.world.wait_until(lambda: trial_is(stage, TrialState.WAITS))
        await _roll_back(stage)


@forces("trial ended by a rollback")
async def roll_back_after_the_trial(stage: Stage) -> None:
    with patch.object(Upgrades, "_migration", lambda *_: None):  # The leader's proposals are lost.
        await _install(stage)
        await stage.world.wait_until(lambda: trial_is(stage, TrialState.PASSED))
        await _roll_back(stage)


@forces("migration abandoned", "portion skipped without the new version", "snapshot loaded without the new version")
async def roll_back_during_the_migration(stage: Stage) -> None:
    await begin_migration(stage, 2)
    await trio.sleep(1)
    replica = stage.followers[0].replica
    assert replica is not None
    await replica.compaction.take()
    await trio.sleep(1)
    await _roll_back(stage)


@forces("switch rehearsed")
async def upgrade_after_all(stage: Stage) -> None:
    await begin_migration(stage, 2)
    async with stage.program() as (_, operator):
        assert await operator.abandon_upgrade(NAME) == 1
        await operator.resume_plugin(NAME)
