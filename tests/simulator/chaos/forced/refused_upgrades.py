"""Provides the steps in which the ledger's second version must not become active (SAFETY 92, 95)."""

from __future__ import annotations

from unittest.mock import patch

from tauraft.fsm import FSM, Context, QueryContext, Table, Ticket, migrates
from tauraft.server.replica.maintenance.upgrades import Upgrades
from tauraft.server.state_machine import TrialState
from tauraft.server.state_machine.upgrades.activation import NO_SPACE, NOT_MIGRATED
from tests.simulator.chaos.faults import _calling
from tests.simulator.chaos.forced.rollbacks import trial_is
from tests.simulator.chaos.forced.script import Stage, forces, without_workload
from tests.simulator.chaos.migrations.ledger import NAME, Account, Accounts, Deposit, Ledger1, Ledger2, Place


class Misspelt(Ledger1, name=NAME, version=2):
    def upgarde(self, from_version: int, context: Context) -> None:
        self.sums["bonus"] = 1


class ReadsAhead(Accounts, FSM, name=NAME, version=2):
    """Reads ``line`` before it is converted, but only for the account "late"."""

    accounts: Table[str, Account]

    @migrates(Ledger1, "sums", into="accounts")
    def open_account(self, name: str, balance: int, context: QueryContext) -> tuple[str, Account]:
        return name, Account(balance, str(len(self.line)) if name == "late" else name)

    @migrates(Ledger1, "line")
    def keep_place(self, token: int, ticket: Ticket[int], context: QueryContext) -> tuple[int, Place]:
        return token, self.place_of(ticket)


@forces()
@without_workload
async def install_a_misspelt_upgrade(stage: Stage) -> None:
    await _install(stage, Misspelt)
    await _expect_refusal(stage, "nothing calls")


@forces()
@without_workload
async def read_an_unconverted_table_after_the_trial(stage: Stage) -> None:
    with patch.object(Upgrades, "_migration", lambda *_: None):  # The leader's proposals are lost.
        await _install(stage, ReadsAhead)
        await stage.world.wait_until(lambda: trial_is(stage, TrialState.PASSED))
        async with stage.client() as client:
            await client.submit(Deposit("late", 1))
    await _expect_refusal(stage, NOT_MIGRATED)


@forces()
@without_workload
async def upgrade_beyond_the_quota(stage: Stage) -> None:
    """Leave no space for the new indexes, first in the trial and then at the switch."""

    async def set_quota(size_bytes: int | None) -> None:
        await stage.nemesis._at_leader(stage.world.namespace, _calling("set_quota", size=size_bytes))

    too_few_bytes = stage.machine.tables.size_bytes() // 2
    await set_quota(too_few_bytes)
    await _install(stage, Ledger2)
    await _expect_refusal(stage, "of the quota are free")
    await set_quota(None)
    await stage.world.wait_until(lambda: stage.machine.state.successor is not None, 60)
    await set_quota(too_few_bytes)
    await _expect_refusal(stage, NO_SPACE)
    await set_quota(None)


async def _install(stage: Stage, version: type[FSM]) -> None:
    """Roll out ``version``, and wait until the trial of an earlier package has been dropped."""
    earlier = stage.machine.system.trials.get(NAME)
    await stage.nemesis.roll_out_package((Ledger1, version))
    await stage.settled()
    if earlier is not None:
        await stage.world.wait_until(
            lambda: getattr(stage.machine.system.trials.get(NAME), "digest", b"") != earlier.digest
        )


async def _expect_refusal(stage: Stage, reason: str) -> None:
    def is_upgraded() -> bool:
        return stage.machine.state.fsms[NAME].version > 1

    await stage.world.wait_until(lambda: is_upgraded() or trial_is(stage, TrialState.FAILED))
    assert not is_upgraded(), f"a version is active that should have been refused with {reason!r}"
    trial = stage.machine.system.trials[NAME]
    failures = [trial.failure, *(result.error for result in trial.results)]
    assert any(reason in failure for failure in failures), f"expected a refusal with {reason!r}, got {failures}"
